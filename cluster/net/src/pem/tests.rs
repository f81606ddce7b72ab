use weir_core::testing::saved_forms::saved_forms;

use super::*;

/// Returns a certificate as DER and as PEM.
fn certificate() -> (CertificateDer<'static>, String) {
    let own = rcgen::generate_simple_self_signed(["cache.example".to_owned()]).unwrap();
    (own.cert.der().clone(), own.cert.pem())
}

fn file(bytes: impl Into<Vec<u8>>) -> PemFile {
    PemFile {
        path: "given.pem".into(),
        bytes: bytes.into(),
    }
}

/// Returns the forms into which shells and CI variables turn PEM, each with the cause of its
/// rejection.
fn mangled(text: &str) -> [(String, &'static str); 5] {
    [
        (
            format!("  {}", text.replace('\n', "\n  ")),
            "before -----BEGIN",
        ),
        (format!("{text:?}"), "before -----BEGIN"),
        (text.replace('\n', " "), "line breaks"),
        (text.replace('\n', "\\n"), "BEGIN line"),
        (BASE64_STANDARD.encode(text), "no line starts with"),
    ]
}

#[test]
fn every_ordinary_encoding_reads_like_a_clean_file() {
    let (der, text) = certificate();
    let key = rcgen::KeyPair::generate().unwrap();
    let both = format!("0 subject=größe\n{text}{}", key.serialize_pem());
    for (form, bytes) in saved_forms(&both) {
        let file = file(bytes);
        assert_eq!(file.certificates().expect(form), std::slice::from_ref(&der));
        assert_eq!(file.key().expect(form).secret_der(), key.serialize_der());
    }
}

#[test]
fn der_is_read_to_its_end() {
    let (first, _) = certificate();
    let (second, _) = certificate();
    let joined = [&first[..], &second[..]].concat();
    assert!(file(&joined[..joined.len() - 1]).certificates().is_err());
    assert_eq!(file(joined).certificates().unwrap(), [first, second]);
}

#[test]
fn a_mangled_key_is_rejected_with_its_file_and_cause_and_is_not_quoted() {
    let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
    let secret = key.lines().nth(2).unwrap();
    for (text, cause) in mangled(&key) {
        let error = file(text).key().unwrap_err().to_string();
        assert!(
            error.starts_with("given.pem: ") && error.contains(cause),
            "{error}"
        );
        assert!(!error.contains(secret), "{error}");
    }
}

#[test]
fn no_section_is_lost_silently() {
    let (_, good) = certificate();
    let incomplete = good.replace("-----END CERTIFICATE-----", "");
    for (text, cause) in [
        (format!("{good}  {good}"), "before -----BEGIN"),
        (format!("{}{good}", good.trim_end()), "before -----BEGIN"),
        (format!("{good}\u{feff}{good}"), "byte order mark"),
        (format!("{incomplete}{good}"), "no END line"),
    ] {
        let error = file(text).certificates().unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn stored_text_is_read_in_every_form_that_a_release_has_accepted() {
    let (der, text) = certificate();
    let (_, other) = certificate();
    let mut forms = Vec::from(mangled(&text).map(|(form, _)| form));
    forms.extend([
        encode(std::slice::from_ref(&der)),
        BASE64_STANDARD.encode(&der),
        format!("\u{feff}{}", text.replace('\n', "\r")),
        format!("#{other}{text}"),
        format!("old: {other}{text}"),
    ]);
    for form in forms {
        assert_eq!(
            parse_cas(Some(&form)).expect(&form),
            std::slice::from_ref(&der)
        );
    }
}
