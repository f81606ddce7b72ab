//! Finds the user who owns the other end of a loopback connection, in the kernel's table of sockets.

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    net::{IpAddr, SocketAddr},
};

use rustix::process::geteuid;

/// The table is not read atomically, and can skip a socket while others are being closed.
const ATTEMPTS: usize = 3;

/// Returns `true` if the client belongs to this user or to root, and `false` if it has closed the
/// connection already. Blocks.
pub(crate) fn is_admitted(client: SocketAddr, own: SocketAddr) -> Result<bool, String> {
    let found = (0..ATTEMPTS).find_map(|_| owner(client, own).transpose());
    match found {
        Some(Ok(user)) if user == 0 || user == geteuid().as_raw() => Ok(true),
        Some(Ok(user)) => Err(format!(
            "a connection of the user with ID {user} was rejected: the proxy serves only its own \
             user and root"
        )),
        Some(Err(error)) => Err(format!(
            "a connection was rejected, because /proc/net/tcp cannot be read: {error}"
        )),
        None => Ok(false),
    }
}

fn owner(client: SocketAddr, own: SocketAddr) -> io::Result<Option<u32>> {
    let table = BufReader::new(File::open("/proc/net/tcp")?);
    if let Some(user) = find(table, [client, own])? {
        return Ok(Some(user));
    }
    // Java connects to IPv4 addresses from IPv6 sockets. A kernel without IPv6 has no such table.
    let mapped = [client, own].map(|address| match address {
        SocketAddr::V4(it) => (it.ip().to_ipv6_mapped(), it.port()).into(),
        SocketAddr::V6(_) => address,
    });
    File::open("/proc/net/tcp6").map_or(Ok(None), |table| find(BufReader::new(table), mapped))
}

/// Returns the user of the socket with these local and remote addresses; see proc_net_tcp(5).
fn find(table: impl BufRead, addresses: [SocketAddr; 2]) -> io::Result<Option<u32>> {
    let addresses = addresses.map(address_text);
    for line in table.lines() {
        let line = line?;
        let fields = Vec::from_iter(line.split_whitespace().take(10));
        // A socket that its process has closed has no inode, and is listed as root's.
        if let [_, local, remote, _, _, _, _, user, _, inode] = fields[..]
            && addresses == [local, remote]
            && inode != "0"
        {
            return Ok(user.parse().ok());
        }
    }
    Ok(None)
}

/// Formats an address as the kernel does: in words of 32 bits, each in the processor's byte order.
fn address_text(address: SocketAddr) -> String {
    let bytes = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words = bytes.as_chunks().0.iter();
    let ip = String::from_iter(words.map(|word| format!("{:08X}", u32::from_ne_bytes(*word))));
    format!("{ip}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_has_an_owner_only_until_its_client_closes_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let own = listener.local_addr().unwrap();
        let connection = TcpStream::connect(own).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(is_admitted(client, own), Ok(true));
        drop(connection);
        assert_eq!(is_admitted(client, own), Ok(false));
    }
}
