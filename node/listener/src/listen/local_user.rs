//! Finds the user who owns the other end of a loopback connection; see sock_diag(7).

use std::{io, net::SocketAddr};

use netlink_packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::{
    SockDiagMessage,
    constants::{AF_INET, AF_INET6, IPPROTO_TCP},
    inet::{ExtensionFlags, InetRequest, SocketId, StateFlags},
};
use netlink_sys::{Socket, protocols::NETLINK_SOCK_DIAG};
use rustix::process::geteuid;

/// The cookie that matches any socket (`INET_DIAG_NOCOOKIE`).
const ANY_COOKIE: [u8; 8] = [0xff; 8];

/// Capacity for the description of one socket, which takes about 150 bytes.
const RESPONSE_BYTES: usize = 1024;

/// The reason why a connection does not count as one of this process's user or of root.
#[derive(Debug, thiserror::Error)]
pub enum Stranger {
    #[error("it belongs to the user with ID {0}")]
    OtherUser(u32),
    #[error("its socket is closed, or is not on this machine")]
    Absent,
    #[error("the kernel does not name its owner (sock_diag, which needs AF_NETLINK): {0}")]
    Unknown(#[from] io::Error),
}

/// Succeeds if this process's user or root has connected from `client` to `own`. The kernel
/// responds within the call, so this does not block.
pub(super) fn check(client: SocketAddr, own: SocketAddr) -> Result<(), Stranger> {
    match owner(client, own)? {
        Some(user) if user == 0 || user == geteuid().as_raw() => Ok(()),
        Some(user) => Err(Stranger::OtherUser(user)),
        None => Err(Stranger::Absent),
    }
}

fn owner(client: SocketAddr, own: SocketAddr) -> io::Result<Option<u32>> {
    // An IPv4 query also finds the IPv6 sockets from which Java connects to IPv4 addresses.
    let source_address = client.ip().to_canonical();
    let query = InetRequest {
        family: if source_address.is_ipv4() {
            AF_INET
        } else {
            AF_INET6
        },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id: SocketId {
            source_address,
            source_port: client.port(),
            destination_address: own.ip().to_canonical(),
            destination_port: own.port(),
            interface_id: 0,
            cookie: ANY_COOKIE,
        },
    };
    let mut request = NetlinkMessage::from(SockDiagMessage::InetRequest(query));
    request.header.flags = NLM_F_REQUEST;
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);

    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.set_non_blocking(true)?;
    // A connected socket receives messages from the kernel alone.
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    socket.send(&bytes, 0)?;
    let mut response = Vec::with_capacity(RESPONSE_BYTES);
    socket.recv(&mut response, 0)?;
    let response = NetlinkMessage::deserialize(&response).map_err(io::Error::other)?;
    match response.payload {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) => {
            // Without such a connection, the kernel describes a listener on the client's port. A
            // socket that its process has closed has no inode, and is listed as root's.
            let found = found.header;
            let is_open = found.socket_id.destination_port == own.port() && found.inode != 0;
            Ok(is_open.then_some(found.uid))
        }
        NetlinkPayload::Error(error) => match error.to_io() {
            error if error.kind() == io::ErrorKind::NotFound => Ok(None),
            error => Err(error),
        },
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let own = listener.local_addr().unwrap();
        let client = TcpStream::connect(own).unwrap();
        let (_accepted, address) = listener.accept().unwrap();
        assert_eq!(owner(address, own).unwrap(), Some(geteuid().as_raw()));

        drop(client);
        assert!(matches!(check(address, own), Err(Stranger::Absent)));
        let other_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let listening = other_listener.local_addr().unwrap();
        assert!(matches!(check(listening, own), Err(Stranger::Absent)));
    }

    #[test]
    fn an_ipv6_socket_is_found_by_its_ipv4_address() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let own = listener.local_addr().unwrap();
        // A kernel without IPv6 has no such sockets.
        if let Ok(_client) = TcpStream::connect((Ipv4Addr::LOCALHOST.to_ipv6_mapped(), own.port()))
        {
            let (_accepted, address) = listener.accept().unwrap();
            check(address, own).unwrap();
        }
    }
}
