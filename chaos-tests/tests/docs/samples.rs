//! Configuration samples: every `toml` and `yaml` block.
//!
//! TOML is read by the same parser that would read a user's file. YAML is for other programs:
//! promtool checks the Prometheus samples, blocks with `file:` are used by the commands after them,
//! and the rest get only a syntax check.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use weir_auth::access::Access;
use weir_chaos_tests::{
    Trial,
    chaos::{mutants::table::Mutant, run::target::Target},
    harness::{process, pypi, tools::require},
};
use weir_daemon::config::Config;
use weir_node::cli::ClusterDocument;
use weir_replication::retention::rules::Rules;

use crate::{TIMEOUT, blocks::Block, pages};

/// The tokens that samples refer to, which a reader adds with `weir client-token`.
const TOKENS: [&str; 2] = ["ci", "android"];

const PYYAML: &str = "PyYAML==6.0.5";
const READ_YAML: &str = "import sys, yaml; assert type(yaml.safe_load(open(sys.argv[1]))) is dict";

#[test]
fn toml_samples_are_accepted_by_their_parsers() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for block in blocks_in("toml")? {
        read_toml(&block.text, dir.path()).with_context(|| block.place.clone())?;
    }
    for wrong in ["[tsl]\nkey = 'a'", "[[rule]]\nwho = 'anyone'\nmay = 'fly'"] {
        ensure!(read_toml(wrong, dir.path()).is_err(), "{wrong}");
    }
    Ok(())
}

#[test]
fn samples_in_yaml_can_be_read() {
    Trial::run("docs-yaml", TIMEOUT, |trial| {
        let python = python_with_yaml(trial)?;
        let file = trial.dir().join("sample.yaml");
        let log = trial.dir().join("log");
        for block in blocks_in("yaml")? {
            fs::write(&file, &block.text)?;
            let (program, words) = if block.text.contains("scrape_configs:") {
                (require("promtool", "prometheus")?, ["check", "config"])
            } else {
                (python.clone(), ["-c", READ_YAML])
            };
            let mut command = Command::new(program);
            command.args(words).arg(&file);
            process::run(trial, &block.place, command, &log, TIMEOUT)?;
        }
        Ok(())
    });
}

/// Returns the path of a Python interpreter that has PyYAML.
pub(crate) fn python_with_yaml(trial: &Trial) -> Result<PathBuf> {
    let programs = pypi::programs(trial, "pyyaml-6.0.5", &[PYYAML], |environment| {
        Ok(environment.install(&[PYYAML], |_| {})?)
    })?;
    Ok(programs.join("python3"))
}

/// Reads a sample as the kind of file that its tables and keys belong to.
fn read_toml(text: &str, dir: &Path) -> Result<()> {
    // Samples abbreviate keys with an ellipsis, which is replaced with valid Base64.
    let text = text.replace('…', "AQAB");
    let has = |start: &str| text.lines().any(|line| line.starts_with(start));
    if has("[[mutant]]") {
        toml::from_str::<BTreeMap<String, Vec<Mutant>>>(&text)?;
    } else if has("[[node]]") {
        let file = dir.join("target.toml");
        fs::write(&file, &text)?;
        Target::load(&file)?;
    } else if has("[archive]") || has("[[retention.rule]]") {
        ClusterDocument::parse(&text, dir)?;
    } else if has("[[rule]]") && !has("who") {
        Rules::parse(&text)?;
    } else if has("[[") || has("[login]") {
        let mut whole = text.clone();
        for (number, name) in TOKENS.iter().enumerate() {
            whole += &format!("\n[[token]]\nname = '{name}'\nsha256 = '{number:064}'\n");
        }
        Access::parse(&whole)?;
    } else {
        Config::parse("weir.toml", &text, &[])?;
    }
    Ok(())
}

fn blocks_in(language: &str) -> Result<Vec<Block>> {
    let all = pages()?.into_iter().flat_map(|(_, page)| page.blocks);
    let blocks: Vec<Block> = all.filter(|block| block.language == language).collect();
    ensure!(!blocks.is_empty(), "no block is in {language}");
    Ok(blocks)
}
