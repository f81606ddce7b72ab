//! Parses the PROXY protocol header, with which a TCP load balancer reports its client's address.

use std::{io, net::SocketAddr, time::Duration};

use ppp::{v1, v2};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    net::TcpStream,
    time::sleep,
};

use super::proxies::ProxiedClient;

/// The first bytes of a version 1 and a version 2 header. No TLS handshake or HTTP request begins
/// with them.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r"];

/// Maximum length of a version 1 header, according to the specification.
const V1_BYTES: usize = 107;
/// The length of the fixed part of a version 2 header. Its last two bytes hold the length of the
/// variable part.
const V2_FIXED_BYTES: usize = 16;
/// Maximum length of the variable part of a version 2 header. Cloud load balancers send about a
/// hundred bytes.
const V2_VARIABLE_BYTES: usize = 4 << 10;

/// The flag in the first byte of the SSL field that shows that the client connected over TLS.
const CLIENT_SSL: u8 = 1;

/// The interval at which a partially received signature is checked again.
const PEEK_INTERVAL: Duration = Duration::from_millis(10);

/// Returns `true` if the first bytes of a connection start a PROXY header.
pub(super) fn begins(first: &[u8]) -> bool {
    SIGNATURES
        .iter()
        .any(|signature| first.starts_with(signature))
}

/// Reads exactly the PROXY header. Returns `None` if the connection begins with something else. The
/// caller must apply a timeout. A malformed header fails with [`io::ErrorKind::InvalidData`].
pub(super) async fn read(stream: &mut TcpStream) -> io::Result<Option<ProxiedClient>> {
    let mut first = [0; SIGNATURES[0].len()];
    loop {
        let length = stream.peek(&mut first).await?;
        let first = &first[..length];
        match first {
            [] => return Err(io::ErrorKind::UnexpectedEof.into()),
            [b'P', ..] if begins(first) => return read_v1(stream).await.map(Some),
            _ if begins(first) => return read_v2(stream).await.map(Some),
            _ if SIGNATURES
                .iter()
                .any(|signature| signature.starts_with(first)) =>
            {
                sleep(PEEK_INTERVAL).await
            }
            _ => return Ok(None),
        }
    }
}

pub(super) async fn read_v1(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<ProxiedClient> {
    let mut line = Vec::with_capacity(V1_BYTES);
    while !line.ends_with(b"\n") && line.len() < V1_BYTES {
        line.push(stream.read_u8().await?);
    }
    // The parser slices the text at byte offsets, which is safe only for ASCII.
    if !line.is_ascii() {
        return Err(malformed("it is not ASCII"));
    }
    let address = match v1::Header::try_from(&line[..])
        .map_err(malformed)?
        .addresses
    {
        v1::Addresses::Tcp4(it) => Some((it.source_address, it.source_port).into()),
        v1::Addresses::Tcp6(it) => Some((it.source_address, it.source_port).into()),
        v1::Addresses::Unknown => None,
    };
    Ok(ProxiedClient {
        address,
        is_https: None,
    })
}

pub(super) async fn read_v2(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<ProxiedClient> {
    let mut fixed = [0; V2_FIXED_BYTES];
    stream.read_exact(&mut fixed).await?;
    let [.., high, low] = fixed;
    let length = usize::from(u16::from_be_bytes([high, low]));
    if length > V2_VARIABLE_BYTES {
        let cause = format!("it has {length} bytes, and the limit is {V2_VARIABLE_BYTES}");
        return Err(malformed(cause));
    }
    let mut bytes = fixed.to_vec();
    bytes.resize(V2_FIXED_BYTES + length, 0);
    stream.read_exact(&mut bytes[V2_FIXED_BYTES..]).await?;
    let header = v2::Header::try_from(&bytes[..]).map_err(malformed)?;
    // The proxy's own connection, such as a health check.
    if header.command == v2::Command::Local {
        return Ok(ProxiedClient::default());
    }
    let address: Option<SocketAddr> = match header.addresses {
        v2::Addresses::IPv4(it) => Some((it.source_address, it.source_port).into()),
        v2::Addresses::IPv6(it) => Some((it.source_address, it.source_port).into()),
        v2::Addresses::Unix(_) | v2::Addresses::Unspecified => None,
    };
    let mut fields = header.tlvs().map_while(Result::ok);
    let ssl = fields.find(|field| field.kind == v2::Type::SSL as u8);
    let flags = ssl.and_then(|field| field.value.first().copied());
    // HAProxy also sends the field, without the flag, when it passes TLS through.
    let is_https = flags.filter(|flags| flags & CLIENT_SSL != 0).map(|_| true);
    Ok(ProxiedClient { address, is_https })
}

fn malformed(cause: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.to_string())
}
