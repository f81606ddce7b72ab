//! One text in the forms in which editors and PowerShell save it.

/// Returns the name and the bytes of each form. All of them must read like `clean`.
#[must_use]
pub fn saved_forms(clean: &str) -> [(&'static str, Vec<u8>); 5] {
    let crlf = clean.replace('\n', "\r\n");
    let marked = format!("\u{feff}{crlf}");
    let utf16 = |order: fn(u16) -> [u8; 2]| Vec::from_iter(marked.encode_utf16().flat_map(order));
    [
        ("clean", clean.as_bytes().to_vec()),
        ("byte order mark", format!("\u{feff}{clean}").into_bytes()),
        ("CRLF", crlf.into_bytes()),
        ("UTF-16 LE", utf16(u16::to_le_bytes)),
        ("UTF-16 BE", utf16(u16::to_be_bytes)),
    ]
}
