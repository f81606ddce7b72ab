//! `weir certs`: a CA for servers and clients, in a directory, and the rotation of the cluster CA.

mod rotate;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};

use super::{say, terminal::note};
use crate::{
    clock::seconds_until,
    status::{duration_text, table},
    tls::{
        CertificateNames,
        authority::{self, Authority, Issued, PRIVATE, PUBLIC, Purpose},
        certificate_expiry,
    },
};

/// Time before its end from which on --keep renews a certificate.
const RENEWAL_SECONDS: u64 = 30 * 86_400;

/// Issue certificates for servers and clients, where there is no CA yet
///
/// The first certificate creates a CA in the folder. Keep its ca.key secret: whoever has
/// it can pass for any server and any client. Give ca.pem to all clients.
///
/// With --keep it may run at every start of a machine.
///
/// `rotate` and `switch` are about another CA: the one between the nodes of a cluster.
///
/// Examples:
///   weir certs server cache.example.com 10.0.0.7
///   weir certs client ci
///   weir certs revoke ci
///   weir certs show
///   weir certs rotate
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Certs {
    #[command(subcommand)]
    command: CertsCommand,

    /// The folder of the CA and its certificates
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
}

#[derive(Subcommand)]
enum CertsCommand {
    /// Issue a certificate for a node
    ///
    /// Name it as clients do: each host name and IP address in their URLs.
    Server(Names),
    /// Issue a certificate for a client
    ///
    /// Its name is the identity in the node's log.
    Client(Name),
    /// Revoke all certificates of a name, or the one in a file
    ///
    /// Nodes refuse them once they have the new crl.pem (tls.client_crl), and close their open
    /// connections.
    Revoke {
        /// The name that they were issued for, or the path of a certificate
        name: String,
    },
    /// List certificates with their expiry
    Show {
        /// Print one JSON document
        #[arg(long)]
        json: bool,
    },
    Rotate(rotate::Rotate),
    Switch(rotate::Switch),
}

#[derive(Args)]
struct Names {
    #[arg(required = true, value_parser = name)]
    names: Vec<String>,
    #[command(flatten)]
    life: Life,
}

#[derive(Args)]
struct Name {
    #[arg(value_parser = name)]
    name: String,
    #[command(flatten)]
    life: Life,
}

#[derive(Args)]
struct Life {
    /// Days until it expires
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
    /// Issue nothing if there is a certificate of this name that is good for another 30 days
    #[arg(long)]
    keep: bool,
}

/// A name is part of a path.
fn name(text: &str) -> Result<String, String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:@*".contains(&byte);
    if authority::is_reserved(text) {
        return Err("the CA has files of this name; choose another".into());
    }
    match !text.starts_with('.') && text.bytes().all(is_plain) && !text.is_empty() {
        true => Ok(text.to_owned()),
        false => Err("expected letters, digits, and - _ . : @ *".into()),
    }
}

impl Certs {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        match &self.command {
            CertsCommand::Server(Names { names, life }) => self.server(names, life)?,
            CertsCommand::Client(Name { name, life }) => self.client(name, life)?,
            CertsCommand::Revoke { name } => self.revoke(name)?,
            CertsCommand::Show { json } => self.show(*json)?,
            CertsCommand::Rotate(command) => command.run()?,
            CertsCommand::Switch(command) => command.run()?,
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Opens the CA, or creates it and says so.
    fn authority(&self) -> anyhow::Result<Authority> {
        let is_there = Authority::is_in(&self.dir);
        let authority = Authority::open(&self.dir)?;
        if !is_there {
            note(&format!("created a CA in {}", self.dir.display()));
        }
        Ok(authority)
    }

    fn server(&self, names: &[String], life: &Life) -> anyhow::Result<()> {
        let path = self.dir.join(format!("{}.pem", names[0]));
        if life.keeps(&path)? {
            return Ok(());
        }
        let issued = self.authority()?.issue(Purpose::Server, names, life.days);
        let Issued { certificate, key } = issued?;
        authority::write(&path, &(certificate + &key), PRIVATE)?;
        say(format_args!(
            "{} is for weir.toml:\n\n[tls]\ncertificate = {:?}",
            path.display(),
            std::path::absolute(&path)?
        ));
        Ok(())
    }

    fn client(&self, name: &str, life: &Life) -> anyhow::Result<()> {
        let [certificate_path, key_path] =
            ["crt", "key"].map(|kind| self.dir.join(format!("{name}.{kind}")));
        if life.keeps(&certificate_path)? {
            return Ok(());
        }
        let names = [name.to_owned()];
        let authority = self.authority()?;
        let Issued { certificate, key } = authority.issue(Purpose::Client, &names, life.days)?;
        authority::write(&key_path, &key, PRIVATE)?;
        authority::write(&certificate_path, &certificate, PUBLIC)?;
        say(format_args!(
            "{} is for clients. In buildstream.conf, at each server:\n\n    auth:\n      \
             server-cert: {}\n      client-cert: {}\n      client-key: {}",
            certificate_path.display(),
            absolute(&authority.certificate())?,
            absolute(&certificate_path)?,
            absolute(&key_path)?,
        ));
        Ok(())
    }

    fn revoke(&self, name: &str) -> anyhow::Result<()> {
        ensure!(
            Authority::is_in(&self.dir),
            "{} holds no CA; name its folder with --dir",
            self.dir.display()
        );
        let authority = Authority::open(&self.dir)?;
        let file = Path::new(name);
        if file.is_file() {
            authority.revoke(&authority::read(file)?)?;
        } else {
            ensure!(
                authority.revoke_name(name)? > 0,
                "{} has issued no certificate for {name:?}; see `weir certs show`",
                self.dir.display()
            );
        }
        say(format_args!(
            "{name} is revoked in {}. Nodes read it by themselves where tls.client_crl names it.",
            authority.revoked().display()
        ));
        Ok(())
    }

    fn show(&self, json: bool) -> anyhow::Result<()> {
        let dir = &self.dir;
        let entries = dir.read_dir();
        let entries = entries.with_context(|| format!("cannot read {}", dir.display()))?;
        let mut files: Vec<_> = entries
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<Result<_, _>>()?;
        files.retain(|file| !authority::is_record(file));
        files.sort();
        let listed: Vec<_> = files.iter().filter_map(|file| Listed::read(file)).collect();
        let rows = listed.iter().map(Listed::row).collect();
        match json {
            true => say(serde_json::to_string_pretty(&listed)?),
            false => say(table(["FILE", "NAMES", "EXPIRES"].map(str::to_owned), rows).trim_end()),
        }
        Ok(())
    }
}

impl Life {
    /// `true` if the certificate in a file is to be kept.
    fn keeps(&self, file: &Path) -> anyhow::Result<bool> {
        if !self.keep || !file.exists() {
            return Ok(false);
        }
        let text = authority::read(file)?;
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes())?;
        let expiry = certificate_expiry(&pem.contents).map_err(anyhow::Error::msg)?;
        Ok(seconds_until(expiry) > RENEWAL_SECONDS)
    }
}

fn absolute(path: &Path) -> anyhow::Result<String> {
    Ok(std::path::absolute(path)?.display().to_string())
}

/// A certificate, as it is listed.
#[derive(serde::Serialize)]
struct Listed {
    file: String,
    names: Vec<String>,
    /// Unix second.
    expires_at: u64,
}

impl Listed {
    /// None unless the file begins with a certificate.
    fn read(file: &Path) -> Option<Self> {
        let text = std::fs::read(file).ok()?;
        let (_, pem) = x509_parser::pem::parse_x509_pem(&text).ok()?;
        let names = CertificateNames::of(&pem.contents);
        Some(Self {
            file: file.file_name()?.to_string_lossy().into_owned(),
            names: match names.alternative.is_empty() {
                true => Vec::from_iter(names.common),
                false => names.alternative,
            },
            expires_at: certificate_expiry(&pem.contents).ok()?,
        })
    }

    fn row(&self) -> [String; 3] {
        let expiry = match seconds_until(self.expires_at) {
            0 => "has expired".to_owned(),
            seconds => format!("in {}", duration_text(seconds)),
        };
        [self.file.clone(), self.names.join(", "), expiry]
    }
}
