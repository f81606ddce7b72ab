//! `weir certs`: a CA for servers and clients, in a directory.

mod show;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::ensure;
use clap::{Args, Subcommand};
use serde_json::json;
use weir_auth::tls::{
    authority::{self, Authority, CA_DAYS, DAY, Issued, PRIVATE, PUBLIC, Purpose},
    certificate_expiry,
};
use weir_core::{clock::seconds_until, types::units::display::time_text};
use weir_net::pem::read_certificates;

use crate::cli::{
    Output, duration, say, say_json,
    shared::{removal::Immediate, terminal::note},
};

/// With `--keep`, a certificate is renewed once it expires within this many seconds.
const RENEWAL_SECONDS: u64 = 30 * 86_400;

/// Issue server and client certificates, if you have no CA of your own
///
/// The first certificate creates a CA in the directory. Keep ca.key secret: with it,
/// anyone can impersonate any server or client. Use ca.pem as tls.client_ca on every
/// node, and on clients if the nodes have certificates from `weir certs server`.
///
/// With --keep, the command is safe to run at every boot.
///
/// Between the nodes there is a different CA: see `weir cluster-ca`.
///
/// Examples:
///   weir certs server cache.example.com 10.0.0.7
///   weir certs client ci
///   weir certs revoke ci
///   weir certs show
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Certs {
    #[command(subcommand)]
    command: CertsCommand,

    /// Directory of the CA and its certificates
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,

    #[command(flatten)]
    output: Output,
}

#[derive(Subcommand)]
enum CertsCommand {
    /// Issue a certificate for a node
    ///
    /// List each host name and IP address that clients use in their URLs.
    Server(Names),
    /// Issue a certificate for a client
    ///
    /// Its name is the identity in the node's log.
    Client(Name),
    /// Revoke all certificates of a name, or the one in a file
    ///
    /// Nodes reject them, and close their open connections, once they have the new
    /// crl.pem (tls.client_crl).
    Revoke {
        /// The name that they were issued for, or the path of a certificate
        name: String,
        #[command(flatten)]
        removal: Immediate,
    },
    /// List certificates with their expiry
    Show,
}

#[derive(Args)]
struct Names {
    #[arg(required = true, value_parser = name)]
    names: Vec<String>,
    #[command(flatten)]
    validity: Validity,
}

#[derive(Args)]
struct Name {
    #[arg(value_parser = name)]
    name: String,
    #[command(flatten)]
    validity: Validity,
}

#[derive(Args)]
struct Validity {
    /// Days until it expires
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
    /// Time until it expires, e.g. 90d or 1y
    #[arg(long, value_name = "TIME", value_parser = lifetime, conflicts_with = "days")]
    valid: Option<Duration>,
    /// Do nothing if a certificate with this name is valid for another 30 days
    #[arg(long)]
    keep: bool,
}

/// Parses a certificate lifetime, and caps it at that of the CA. `10y` is accepted, although ten
/// years of 365.25 days are slightly longer than the cap.
fn lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = duration(text).map_err(|error| error.to_string())?;
    if (Duration::from_secs(1)..=(CA_DAYS + 3) * DAY).contains(&lifetime) {
        Ok(lifetime.min(CA_DAYS * DAY))
    } else {
        Err("expected a time from 1 second to 10 years".into())
    }
}

/// Validates a certificate name, which becomes part of a file name.
fn name(text: &str) -> Result<String, String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:@*".contains(&byte);
    if authority::is_reserved(text) {
        return Err("the CA has files of this name; choose another".into());
    }
    if !text.starts_with('.') && text.bytes().all(is_plain) && !text.is_empty() {
        Ok(text.to_owned())
    } else {
        Err("expected letters, digits, and - _ . : @ *".into())
    }
}

impl Certs {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match &self.command {
            CertsCommand::Server(Names { names, validity }) => self.server(names, validity),
            CertsCommand::Client(Name { name, validity }) => self.client(name, validity),
            CertsCommand::Revoke { name, removal } => self.revoke(name, removal.dry_run),
            CertsCommand::Show => show::show(&self.dir, self.output),
        }
    }

    /// Opens the CA. If there is none, creates it and prints a note.
    fn authority(&self) -> anyhow::Result<Authority> {
        let is_there = Authority::is_in(&self.dir);
        let authority = Authority::open(&self.dir)?;
        if !is_there {
            note(&format!("created a CA in {}", self.dir.display()));
        }
        Ok(authority)
    }

    fn server(&self, names: &[String], validity: &Validity) -> anyhow::Result<()> {
        let path = self.dir.join(format!("{}.pem", names[0]));
        let is_new = !validity.keeps(&path)?;
        if is_new {
            let issued = self
                .authority()?
                .issue_for(Purpose::Server, names, validity.lifetime());
            let Issued { certificate, key } = issued?;
            authority::write(&path, &(certificate + &key), PRIVATE)?;
        }
        let file = absolute(&path)?;
        let text = format!(
            "{} is for weir.toml:\n\n[tls]\ncertificate = {file:?}",
            path.display()
        );
        self.report_issued([&path, &path], is_new, &text)
    }

    fn client(&self, name: &str, validity: &Validity) -> anyhow::Result<()> {
        let [certificate_path, key_path] =
            ["crt", "key"].map(|kind| self.dir.join(format!("{name}.{kind}")));
        let paths = [&*certificate_path, &key_path];
        if validity.keeps(&certificate_path)? {
            return self.report_issued(paths, false, "");
        }
        let names = [name.to_owned()];
        let authority = self.authority()?;
        let Issued { certificate, key } =
            authority.issue_for(Purpose::Client, &names, validity.lifetime())?;
        authority::write(&key_path, &key, PRIVATE)?;
        authority::write(&certificate_path, &certificate, PUBLIC)?;
        // The CA of the nodes' own certificates is usually another one, and not known here.
        let text = format!(
            "{} is for clients. In buildstream.conf, add to `auth` of each server, and leave its \
             server-cert as it is:\n\n      client-cert: {}\n      client-key: {}\n\n\
             Copy these two files to every node, and name them in its weir.toml:\n\n\
             [tls]\nclient_ca = {:?}\nclient_crl = {:?}\n\n\
             Access rules name this client as \"certificate:{name}\".",
            certificate_path.display(),
            absolute(&certificate_path)?,
            absolute(&key_path)?,
            absolute(&authority.certificate())?,
            absolute(&authority.revoked())?,
        );
        self.report_issued(paths, true, &text)
    }

    /// Prints the result as JSON or, for a new certificate, as `text`. Prints no text if an
    /// existing certificate was left in place.
    fn report_issued(
        &self,
        [certificate, key]: [&Path; 2],
        is_new: bool,
        text: &str,
    ) -> anyhow::Result<()> {
        if let Ok(end) = Authority::expiry(&self.dir)
            && end <= expiry(certificate)?
        {
            note(&format!(
                "warning: the certificate is valid only until {}, when its CA expires; to create \
                 another CA, name an empty directory with --dir",
                time_text(end)
            ));
        }
        if self.output.json {
            say_json(&json!({
                "certificate": absolute(certificate)?,
                "key": absolute(key)?,
                "issued": is_new,
                "expires_at": expiry(certificate)?,
            }));
        } else if is_new {
            say(text);
        }
        Ok(())
    }

    fn revoke(&self, name: &str, dry_run: bool) -> anyhow::Result<()> {
        ensure!(
            Authority::is_in(&self.dir),
            "{} holds no CA; name its directory with --dir",
            self.dir.display()
        );
        let authority = Authority::open(&self.dir)?;
        let file = Path::new(name);
        let certificates = if file.is_file() {
            read_certificates(file)?
        } else {
            authority.issued_for(name)?
        };
        ensure!(
            !certificates.is_empty(),
            "{} has issued no certificate for {name:?}; see `weir certs show`",
            self.dir.display()
        );
        if !dry_run {
            authority.revoke(&certificates)?;
        }
        let list = authority.revoked();
        if self.output.json {
            say_json(&json!({"name": name, "revoked": !dry_run, "crl": absolute(&list)?}));
        } else if dry_run {
            say(format_args!(
                "{name} would be revoked in {}.",
                list.display()
            ));
        } else {
            say(format_args!(
                "{name} is revoked in {}. Copy that file to tls.client_crl of every node; they \
                 read it within seconds.",
                list.display()
            ));
        }
        Ok(())
    }
}

impl Validity {
    fn lifetime(&self) -> Duration {
        self.valid.unwrap_or(self.days * DAY)
    }

    /// Returns `true` if `--keep` is given and the certificate in `file` is not yet due for
    /// renewal.
    fn keeps(&self, file: &Path) -> anyhow::Result<bool> {
        Ok(self.keep && file.exists() && seconds_until(expiry(file)?) > RENEWAL_SECONDS)
    }
}

/// Returns the expiry of the first certificate in a file, in Unix seconds.
fn expiry(file: &Path) -> anyhow::Result<u64> {
    certificate_expiry(&read_certificates(file)?[0]).map_err(anyhow::Error::msg)
}

fn absolute(path: &Path) -> anyhow::Result<String> {
    Ok(std::path::absolute(path)?.display().to_string())
}
