//! `weir completions` and `weir man`: shell completions and man pages, made from the help texts.

use std::{fs, path::PathBuf};

use anyhow::Context;
use clap::{Args, CommandFactory};
use clap_complete::Shell;

use crate::cli::{Cli, say};

/// Print completions for a shell
///
/// Examples:
///   weir completions bash > /etc/bash_completion.d/weir
///   weir completions zsh > /usr/local/share/zsh/site-functions/_weir
///   weir completions fish > ~/.config/fish/completions/weir.fish
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Completions {
    shell: Shell,
}

/// Write a man page for each command
///
/// Example: weir man /usr/local/share/man/man1
#[derive(Args)]
pub(crate) struct Man {
    /// Directory for the pages
    dir: PathBuf,
}

impl Completions {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "weir", &mut script);
        say(String::from_utf8(script)?.trim_end());
        Ok(())
    }
}

impl Man {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        fs::create_dir_all(&self.dir)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &self.dir))
            .with_context(|| format!("cannot write to {}", self.dir.display()))?;
        Ok(())
    }
}
