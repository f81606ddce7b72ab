//! Runs commands through an action cache, with the requests that `recc` makes for a compiler.
//!
//! It stands in for recc, which has no package. Like recc it uploads the Action, the Command and
//! the output, but not the input.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use weir_proto::reapi;

use crate::workloads::{
    artifact_builder::{Entry, encode_directory},
    client::BlockingClient,
    load::content::Digest,
};

/// Path of the output file in an ActionResult.
const OUTPUT: &str = "output";

/// Writes to `output` what `command` prints for the file `input`. On a cache miss it runs the
/// command and stores the result. Returns `true` for a cache hit.
pub fn run(
    cache: &BlockingClient,
    command: &[String],
    input: &Path,
    output: &Path,
) -> Result<bool> {
    let (program, words) = command.split_first().context("the command is empty")?;
    let command_blob = reapi::Command {
        arguments: command.to_vec(),
        output_paths: vec![OUTPUT.into()],
        ..Default::default()
    };
    let command_blob = Bytes::from(command_blob.encode_to_vec());
    let input_file = Entry::File(Digest::of(&fs::read(input)?));
    let root = encode_directory(&[("input", input_file)]);
    let action = reapi::Action {
        command_digest: Some(Digest::of(&command_blob).to_wire()),
        input_root_digest: Some(Digest::of(&root).to_wire()),
        ..Default::default()
    };
    let action = Bytes::from(action.encode_to_vec());

    if let Some(found) = cache.result(Digest::of(&action))? {
        let file = found.output_files.iter().find(|file| file.path == OUTPUT);
        let digest = file.and_then(|file| Digest::from_wire(file.digest.as_ref()?));
        let digest = digest.context("the result has no output")?;
        fs::write(output, cache.read(digest)?)?;
        return Ok(true);
    }
    let finished = Command::new(program).args(words).arg(input).output()?;
    ensure!(finished.status.success(), "{command:?}: {finished:?}");
    fs::write(output, &finished.stdout)?;
    let digest = cache.upload(finished.stdout.into())?;
    cache.upload(command_blob)?;
    let action = cache.upload(action)?;
    let result = reapi::ActionResult {
        output_files: vec![reapi::OutputFile {
            path: OUTPUT.into(),
            digest: Some(digest.to_wire()),
            ..Default::default()
        }],
        ..Default::default()
    };
    cache.store_result(action, result)?;
    Ok(false)
}
