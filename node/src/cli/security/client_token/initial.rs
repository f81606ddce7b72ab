//! `weir client-token initial`: prints the push token with which the cluster was created.

use std::io;

use anyhow::bail;
use clap::Args;
use weir_core::text_file;

use crate::{
    cli::{ConfigArgs, Output},
    data_dir::INITIAL_TOKEN_FILE,
};

/// Print the push token with which the cluster was created
///
/// `weir serve --create` and `weir init --secure` store it as push.token in the data
/// directory of the first node. Run this command there, and then delete the file, which
/// does not revoke the token. `weir status` reports the file for as long as it works.
///
/// Example:
///   docker exec cache weir client-token initial > ci.token
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct PushToken {
    #[command(flatten)]
    config: ConfigArgs,
    #[command(flatten)]
    output: Output,
}

impl PushToken {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let file = self.config.load()?.node.data.join(INITIAL_TOKEN_FILE);
        match text_file::read(&file) {
            Ok(token) => {
                let token = token.trim();
                self.output
                    .report(token, &serde_json::json!({ "token": token }));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => bail!(
                "{} does not exist. Only the node that created the cluster has it, and only if it \
                 created the access rules too. To create another token, see `weir client-token`",
                file.display()
            ),
            Err(error) => bail!("cannot read {}: {error}", file.display()),
        }
        Ok(())
    }
}
