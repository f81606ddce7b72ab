//! Withdrawals while a member is cut off.
//!
//! Nodes on loopback cannot lose a link. So the member is paused while the others agree on the
//! withdrawals, and the others are paused while clients use the member.

use anyhow::{Context, Result, ensure};

use super::{COMMAND_TIMEOUT, Operator, TIMEOUT};
use crate::{
    chaos::histories::failure::Kind,
    harness::{
        support::{http_status, sample, write_file},
        wait::eventually,
    },
    workloads::client::BlockingClient,
};

impl Operator {
    pub(super) fn partition(&mut self, position: usize) -> Result<()> {
        self.settle()?;
        self.set_access_rules(!self.model.merge_requests.is_empty())?;
        let lone = self.members[position - 1];
        let name = format!("withdrawn{}", self.steps);
        let token = self.fleet.create_token(lone, &name, &["--may", "pull"])?;
        let url = self.fleet.node(lone).client.clone();
        let client = BlockingClient::at(&url)?;
        let (kept, secret) = eventually("the uploads", TIMEOUT, || {
            let kept = client.upload(sample(self.steps as u64, 100))?;
            client.push(&name, kept)?;
            Ok((kept, client.upload(format!("secret of {name}").into())?))
        })?;
        let read_with_token = format!("GET /cas/{}", kept.hex());
        let served = || {
            let status = http_status(&url, &read_with_token, "localhost", Some(&token), "")?;
            anyhow::Ok([
                status == 200,
                client.fetch(&name).is_ok(),
                client.read(secret).is_ok(),
            ])
        };
        ensure!(served()? == [true; 3], "{:?}", served()?);

        self.fleet.pause(lone)?;
        self.wait_quorum()?;
        self.withdraw(&name)?;
        let others = self.fleet.healthy();
        others.iter().try_for_each(|node| self.fleet.pause(*node))?;
        self.fleet.resume(lone)?;
        let served = served()?;
        (served == [false; 3])
            .then_some(())
            .with_context(|| format!("whether the token, the ref and the blob work: {served:?}"))
            .context(Kind::WithdrawalIgnored)?;
        others
            .iter()
            .try_for_each(|node| self.fleet.resume(*node))?;
        self.wait_quorum()
    }

    /// Runs the three commands at once, so that they wait out the same minute.
    fn withdraw(&self, name: &str) -> Result<()> {
        let file = write_file(self.fleet.trial(), name, &format!("secret of {name}"))?;
        let gateway = self.gateway();
        let node = ["--node", &self.fleet.node(gateway).admin];
        // The purge is in force, but the erasure is pending on the member that is cut off.
        let commands = [
            (&["client-token", "revoke", name][..], 0),
            (&["ref", "rm", name], 0),
            (&["blob", "purge", &file, "--yes", "--timeout", "1s"], 3),
        ];
        let running = commands.map(|(words, code)| {
            (
                self.fleet.spawn_weir(gateway, &[words, &node].concat()),
                code,
            )
        });
        for (command, code) in running {
            let (status, text) = command?.end(COMMAND_TIMEOUT)?;
            ensure!(status.code() == Some(code), "{status}: {text}");
        }
        Ok(())
    }
}
