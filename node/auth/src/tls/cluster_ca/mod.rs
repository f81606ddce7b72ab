//! The CA of a cluster as a node stores it (`ca.pem`), and how each phase of a rotation changes it.
//!
//! ```text
//! certificate, key    the current CA, which signs this node's certificate
//! # next
//! certificate, key    during a rotation: trusted, and not used yet
//! # previous
//! certificate         during a rotation: still trusted
//! # clients
//! certificate, key    a former CA that clients trust; nodes do not
//! ```
//!
//! Only the first section is required. One file holds them all, so that a phase is one atomic write.
//!
//! A CA that clients trust keeps signing the certificates for `tls.names` until an operator retires
//! it. The alternative, a new CA cross-signed by the old one, exceeds the old one's path length of
//! zero, and makes the chain longer with each rotation.

use std::path::Path;

use anyhow::{Context, ensure};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use sha2::{Digest, Sha256};
use weir_metadata::authority::{CaId, Phase, Rotation};

use super::authority::{self, Issued};

const NEXT: &str = "# next\n";
const PREVIOUS: &str = "# previous\n";
const CLIENTS: &str = "# clients\n";

/// The CA of a cluster, with its private key.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterCa {
    current: Section,
    next: Option<Section>,
    previous: Option<Section>,
    clients: Option<Section>,
}

/// The PEM text of one CA.
#[derive(Clone, PartialEq, Eq, Default)]
struct Section(String);

impl ClusterCa {
    /// Generates a new self-signed CA with a fresh key.
    pub fn create() -> anyhow::Result<Self> {
        let params = authority::ca("Weir CA of a cluster");
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self::from_pem(certificate + &key.serialize_pem()))
    }

    /// Reads the CA from the data directory of a node.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        Ok(Self::from_pem(authority::read(path)?))
    }

    /// Writes the CA to `path` durably, readable only by its owner.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        authority::write(path, &self.pem(), authority::PRIVATE)
    }

    /// Removes the sections that an unfinished rotation added. This is for a new cluster, which
    /// would never finish that rotation.
    #[must_use]
    pub fn without_rotation(self) -> Self {
        Self {
            next: None,
            previous: None,
            ..self
        }
    }

    /// Parses the text of `ca.pem`. A joining node receives the CA in the same format.
    pub fn from_pem(text: String) -> Self {
        let (mut current, mut next, mut previous, mut clients) = Default::default();
        let mut section: &mut Section = &mut current;
        for line in text.split_inclusive('\n') {
            match line {
                NEXT => section = Option::get_or_insert_default(&mut next),
                PREVIOUS => section = Option::get_or_insert_default(&mut previous),
                CLIENTS => section = Option::get_or_insert_default(&mut clients),
                line => section.0.push_str(line),
            }
        }
        Self {
            current,
            next,
            previous,
            clients,
        }
    }

    /// Returns the text of `ca.pem`, including the private keys.
    pub fn pem(&self) -> String {
        let mut text = self.current.0.clone();
        let others = [
            (NEXT, &self.next),
            (PREVIOUS, &self.previous),
            (CLIENTS, &self.clients),
        ];
        for (heading, section) in others {
            if let Some(Section(pem)) = section {
                text = format!("{}\n{heading}{pem}", text.trim_end());
            }
        }
        text
    }

    /// Returns a secret for `purpose` that all nodes with the current CA share.
    pub(crate) fn derive_key(&self, purpose: &str) -> [u8; 32] {
        // Line breaks at the end differ between the nodes after a rotation.
        let secret = self.current.0.trim();
        Sha256::digest(format!("{purpose}\0{secret}")).into()
    }

    /// Returns the fingerprint of the current CA.
    pub fn id(&self) -> anyhow::Result<CaId> {
        self.current.id()
    }

    /// Returns the fingerprint of the oldest CA that the node trusts. It changes when a rotation
    /// ends.
    pub(super) fn oldest_id(&self) -> anyhow::Result<CaId> {
        self.previous.as_ref().unwrap_or(&self.current).id()
    }

    /// Returns the certificate of the current CA in PEM format.
    pub fn public_pem(&self) -> &str {
        self.current.public_pem()
    }

    /// Returns the PEM certificates that clients should trust: the current CA, and a former CA if
    /// that still signs the certificates for `tls.names`.
    pub(crate) fn client_bundle(&self) -> String {
        let all = [Some(&self.current), self.clients.as_ref()];
        Vec::from_iter(all.into_iter().flatten().map(Section::public_pem)).join("\n")
    }

    /// Returns `true` if the PEM text in `certificates` includes the current CA.
    pub fn is_in(&self, certificates: &str) -> bool {
        let current = self.current.certificate().ok();
        let mut all = CertificateDer::pem_slice_iter(certificates.as_bytes()).flatten();
        all.any(|certificate| Some(certificate) == current)
    }

    /// Returns `true` if a former CA still signs the certificates for `tls.names`.
    pub fn has_former_client_ca(&self) -> bool {
        self.clients.is_some()
    }

    /// Returns `true` if `self` and `other` use the same CA to sign the certificates for
    /// `tls.names`.
    pub(super) fn has_client_ca_of(&self, other: &Self) -> bool {
        self.client_ca().public_pem() == other.client_ca().public_pem()
    }

    /// Returns the CA certificates that are trusted to identify nodes.
    pub(super) fn trusted(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        let all = [&self.next, &self.previous].into_iter().flatten();
        let all = all.chain([&self.current]);
        all.map(Section::certificate).collect()
    }

    /// Issues a certificate for the client port that covers these names and IP addresses. Returns
    /// the certificate and its key in PEM format.
    pub fn issue_for_clients(&self, names: Vec<String>) -> anyhow::Result<String> {
        let mut params = CertificateParams::new(names)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let Issued { certificate, key } = self.client_ca().sign(params, "Weir")?;
        Ok(certificate + &key)
    }

    /// Signs a certificate with the current CA.
    pub(super) fn sign(&self, params: CertificateParams, name: &str) -> anyhow::Result<Issued> {
        self.current.sign(params, name)
    }

    /// Returns the CA state after applying the current phase of `rotation`. `new` is the CA that
    /// was sent with the request. Repeating a phase has no effect.
    pub(crate) fn after(&self, rotation: Rotation, new: Option<Self>) -> anyhow::Result<Self> {
        let is_new = |section: &Section| section.id().is_ok_and(|id| id == rotation.ca);
        let mut after = self.clone();
        match rotation.phase {
            Phase::Trust => {
                let new = new.map(|new| new.current).filter(is_new);
                let new = new.context("the CA that was sent is not the committed one")?;
                new.check_key()?;
                after.next = Some(new);
                return Ok(after);
            }
            Phase::Use => {
                if let Some(new) = after.next.take_if(|next| is_new(next)) {
                    after.current = new;
                    after.previous = Some(Section(format!("{}\n", self.public_pem())));
                    after.clients = rotation.keeps_client_ca.then(|| self.client_ca().clone());
                }
            }
            Phase::Drop => after = after.without_rotation(),
            Phase::Clients => after.clients = None,
        }
        ensure!(
            is_new(&after.current),
            "its ca.pem does not contain the new CA {}; stop it, and copy that file from another \
             node",
            rotation.ca
        );
        Ok(after)
    }

    fn client_ca(&self) -> &Section {
        self.clients.as_ref().unwrap_or(&self.current)
    }
}

impl Section {
    fn id(&self) -> anyhow::Result<CaId> {
        Ok(CaId(Sha256::digest(self.certificate()?).into()))
    }

    fn certificate(&self) -> anyhow::Result<CertificateDer<'static>> {
        Ok(CertificateDer::from_pem_slice(self.0.as_bytes())?)
    }

    fn key(&self) -> anyhow::Result<KeyPair> {
        let key = PrivateKeyDer::from_pem_slice(self.0.as_bytes())?;
        Ok(KeyPair::try_from(&key)?)
    }

    fn public_pem(&self) -> &str {
        const END: &str = "-----END CERTIFICATE-----";
        let start = self.0.find("-----BEGIN CERTIFICATE");
        let end = self.0.find(END);
        let range = start.zip(end).map(|(start, end)| start..end + END.len());
        range.and_then(|range| self.0.get(range)).unwrap_or("")
    }

    /// Fails unless the key belongs to the certificate. The fingerprint does not cover the key.
    fn check_key(&self) -> anyhow::Result<()> {
        let certificate = self.certificate()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate)?;
        ensure!(
            *parsed.public_key().subject_public_key.data == *self.key()?.public_key_raw(),
            "the key that was sent does not belong to the new CA"
        );
        Ok(())
    }

    /// Signs a certificate with a new key. It is valid for about two thousand years, which is
    /// rcgen's default.
    fn sign(&self, mut params: CertificateParams, name: &str) -> anyhow::Result<Issued> {
        let issuer = Issuer::from_ca_cert_der(&self.certificate()?, self.key()?)?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        Ok(Issued {
            certificate: params.signed_by(&key, &issuer)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
