//! Treats Ctrl-C and similar signals as a request to end the run gracefully.
//!
//! Further signals are ignored, because exiting immediately would leave a fault in place.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::{
    runtime::Runtime,
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::sleep,
};

#[derive(Clone, Default)]
pub struct Interrupt(watch::Sender<bool>);

impl Interrupt {
    /// Handles SIGINT, SIGTERM and SIGHUP from now on.
    pub(super) fn listen(runtime: &Runtime) -> Result<Interrupt> {
        let _context = runtime.enter();
        let interrupt = Interrupt::default();
        for kind in [
            SignalKind::interrupt(),
            SignalKind::terminate(),
            SignalKind::hangup(),
        ] {
            let mut signals = signal(kind)?;
            let sender = interrupt.0.clone();
            runtime.spawn(async move {
                if signals.recv().await.is_some() {
                    sender.send_replace(true);
                }
            });
        }
        Ok(interrupt)
    }

    pub(super) fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    /// Runs `work`, or drops it and fails once the run is interrupted.
    pub(super) async fn cancel<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut receiver = self.0.subscribe();
        tokio::select! {
            biased;
            _ = receiver.wait_for(|is_set| *is_set) => bail!("interrupted"),
            outcome = work => outcome,
        }
    }

    pub(super) async fn sleep(&self, time: Duration) -> Result<()> {
        let slept = async {
            sleep(time).await;
            Ok(())
        };
        self.cancel(slept).await
    }
}
