//! Redacts the files of a bug report.

use std::net::{IpAddr, SocketAddrV4};

use indexmap::IndexSet;
use toml::{Table, Value};

const REDACTED: &str = "REDACTED";

const TO_TOKEN_FILE: &str = " > ~/.config/weir/token";

/// Returns a rules document without its comments, token hashes and keys.
pub(super) fn rules(text: &str) -> anyhow::Result<String> {
    let mut document: Table = text.parse()?;
    let lists = document
        .iter_mut()
        .filter_map(|(_, list)| list.as_array_mut());
    for (key, value) in lists.flatten().filter_map(Value::as_table_mut).flatten() {
        if ["sha256", "keys"].contains(&key.as_str()) {
            *value = REDACTED.into();
        }
    }
    Ok(document.to_string())
}

/// Redacts texts. An IP address is replaced by the same number in all of them.
#[derive(Default)]
pub(super) struct Redactor {
    addresses: IndexSet<IpAddr>,
}

impl Redactor {
    /// Removes credentials from a text, and replaces IP addresses other than loopback with numbers.
    pub(super) fn text(&mut self, text: &str) -> String {
        let is_border = |letter: char| !letter.is_alphanumeric() && !".:_".contains(letter);
        let text = without_credentials(&without_push_token(text));
        let words = text.split_inclusive(is_border).map(|piece| {
            let word = piece
                .trim_end_matches(is_border)
                .trim_end_matches(['.', ':']);
            let socket = word.parse::<SocketAddrV4>().ok();
            let host = socket
                .and(word.split_once(':'))
                .map_or(word, |(host, _)| host);
            match host.parse::<IpAddr>().map(|address| address.to_canonical()) {
                Ok(address) if !address.is_loopback() && !address.is_unspecified() => {
                    let number = self.addresses.insert_full(address).0 + 1;
                    format!("address-{number}{}", &piece[host.len()..])
                }
                _ => piece.to_owned(),
            }
        });
        words.collect()
    }
}

/// Replaces the token that a first start has printed, as `echo TOKEN > FILE`.
fn without_push_token(text: &str) -> String {
    let pieces = text.split_inclusive(TO_TOKEN_FILE).map(|piece| {
        let command = piece.strip_suffix(TO_TOKEN_FILE);
        match command.and_then(|command| command.rsplit_once("echo ")) {
            Some((before, token)) if !token.contains(char::is_whitespace) => {
                format!("{before}echo {REDACTED}{TO_TOKEN_FILE}")
            }
            _ => piece.to_owned(),
        }
    });
    pieces.collect()
}

fn without_credentials(text: &str) -> String {
    let mut pieces = text.split("://");
    let mut out = pieces.next().unwrap_or_default().to_owned();
    for rest in pieces {
        let authority = rest.split(|letter: char| letter.is_whitespace() || "/\"".contains(letter));
        match authority.take(1).find_map(|authority| authority.rfind('@')) {
            Some(at) => out.extend(["://", REDACTED, &rest[at..]]),
            None => out.extend(["://", rest]),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_credentials_go_and_the_rest_stays() {
        let mut redactor = Redactor::default();
        for (text, redacted) in [
            (
                "ci@192.0.2.7:41/a, [2001:db8::1]:80",
                "ci@address-1:41/a, [address-2]:80",
            ),
            (
                "from 192.0.2.7: é ::ffff:192.0.2.7.",
                "from address-1: é address-1.",
            ),
            (
                "\"https://me:p@ss@192.0.2.9/a@b\"",
                "\"https://REDACTED@address-3/a@b\"",
            ),
            (
                "END\nweir[7]: echo s3cret > ~/.config/weir/token\nchmod",
                "END\nweir[7]: echo REDACTED > ~/.config/weir/token\nchmod",
            ),
        ] {
            assert_eq!(redactor.text(text), redacted);
        }
        let plain = "08:00:00.1Z weir_store: 0.4.1 http://127.0.0.1:8982 0.0.0.0:1\n";
        assert_eq!(redactor.text(plain), plain);
    }

    #[test]
    fn rules_lose_comments_and_hashes() {
        let redacted = rules("# it is hunter2\n[[token]]\nname = 'ci'\nsha256 = 'f52f'\n").unwrap();
        assert_eq!(
            redacted,
            "[[token]]\nname = \"ci\"\nsha256 = \"REDACTED\"\n"
        );
    }
}
