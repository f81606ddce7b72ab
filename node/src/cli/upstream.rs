//! SKELETON

#[derive(clap::Args)]
pub(super) struct Upstream {}

impl Upstream {
    pub(super) fn run(self) -> anyhow::Result<std::process::ExitCode> {
        anyhow::bail!("SKELETON")
    }
}
