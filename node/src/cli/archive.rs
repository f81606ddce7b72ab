//! SKELETON

#[derive(clap::Args)]
pub(super) struct Archive {}

impl Archive {
    pub(super) fn run(self) -> anyhow::Result<std::process::ExitCode> {
        anyhow::bail!("SKELETON")
    }
}
