//! `weir serve`: runs a node.

mod create;
mod introduction;

use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use weir_core::types::{hasher::Backend, printable::printable};
use weir_daemon::{
    allocator, serve,
    telemetry::{self, Telemetry},
};

use self::create::Create;
use crate::cli::{
    ConfigArgs,
    founding::waiting,
    shared::{runner::Exit, variables},
};

/// Maximum time to wait at exit for remaining blocking work, which may hang on a disk.
const BLOCKING_WORK_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of tasks that a busy thread runs before it polls the sockets again. A task that encrypts
/// one slice of a large transfer takes half a millisecond, so Tokio's default of 61 would delay
/// small requests.
const TASKS_BETWEEN_POLLS: u32 = 7;

/// Time after which an idle blocking thread exits. Tokio wakes its idle threads in turn, so with
/// its default of 10 s, a few calls per second keep every thread of the largest burst alive, each
/// with its stack and its pages in the allocator.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_millis(250);

/// Run a node until Ctrl-C or SIGTERM
///
/// Create its data directory first, with `weir init` or `weir join`. In a container,
/// let --create do that. A data directory of an earlier format is migrated first.
/// If the machine does not have one of the addresses in the listen section yet, the node waits for it.
///
/// After SIGTERM, the node fails its readiness checks and keeps serving for
/// shutdown.delay_seconds, so that load balancers can react. Ctrl-C skips that delay.
///
/// Examples:
///   weir serve --config /etc/weir/weir.toml
///   weir serve --create
///   weir serve --create --peers a:8981,b:8981,c:8981 --join-secret /run/secrets/weir
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Serve {
    #[command(flatten)]
    config: ConfigArgs,

    #[command(flatten)]
    create: Create,

    /// Stop when the parent process exits
    #[arg(long, hide = true)]
    stop_with_parent: bool,
}

impl Serve {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let mut config = self.config.load_quietly()?;
        self.create.set_start_options(&mut config.start);
        waiting::for_addresses(&config)?;
        let is_new = self.create.run(&config)?;
        if self.stop_with_parent {
            let signal = Some(rustix::process::Signal::INT);
            rustix::process::set_parent_process_death_signal(signal)?;
        }
        Backend::from_environment()?;
        allocator::stay_below(config.memory_limit())?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .event_interval(TASKS_BETWEEN_POLLS)
            .thread_keep_alive(IDLE_THREAD_TIMEOUT)
            .thread_name("weir")
            .build()?;
        let telemetry = {
            let _inside = runtime.enter();
            Telemetry::start(&config)?
        };
        let warnings = config.warnings.iter().map(ToString::to_string);
        for warning in warnings.chain(variables::misspelt()) {
            tracing::warn!("{}", printable(&warning));
        }
        let options = self.create.one_time_options().join(", ");
        if !is_new && !options.is_empty() {
            tracing::info!(
                options,
                "ignoring options that apply only while a node is created"
            );
        }
        let served = runtime.block_on(serve::run(config));
        telemetry.stop();
        runtime.shutdown_timeout(BLOCKING_WORK_TIMEOUT);
        // The error goes through the log. The caller would print it directly, and hang if standard
        // error is blocked.
        telemetry::finish_log(served.as_ref().err());
        ensure!(served.is_ok(), Exit::FAILURE);
        Ok(())
    }
}
