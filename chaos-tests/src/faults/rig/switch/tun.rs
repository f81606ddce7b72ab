//! TUN interface of a namespace: the packets that it sends and receives.

use std::{net::Ipv4Addr, os::fd::OwnedFd, sync::Arc};

use anyhow::Result;
use rustix::fs::{Mode, OFlags, open as open_file};

use super::super::{ioctl, namespace::Namespace};

/// The name of the interface in each namespace.
const NAME: &str = "wire";

/// Gives a namespace an interface with this address, and returns the other end of
/// its wire. Reads and writes of it are whole packets and do not wait.
pub(in super::super) fn open(
    namespace: &Arc<Namespace>,
    address: Ipv4Addr,
    mtu: u32,
) -> Result<OwnedFd> {
    // The interface belongs to the network in which the file was opened.
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let tun = namespace.run(move || open_file("/dev/net/tun", flags, Mode::empty()))??;
    ioctl::attach(tun.try_clone()?, NAME)?;
    let (mtu, address) = (mtu.to_string(), format!("{address}/24"));
    namespace.command("ip", &["address", "add", &address, "dev", NAME])?;
    let up = ["link", "set", NAME, "mtu", &mtu, "txqueuelen", "1000", "up"];
    namespace.command("ip", &up)?;
    Ok(tun)
}

/// Replaces the address of a namespace's interface.
pub(in super::super) fn readdress(
    namespace: &Namespace,
    old: Ipv4Addr,
    new: Ipv4Addr,
) -> Result<()> {
    let (old, new) = (format!("{old}/24"), format!("{new}/24"));
    // In this order: the later of two addresses is secondary, and goes with
    // the first.
    namespace.command("ip", &["address", "del", &old, "dev", NAME])?;
    namespace.command("ip", &["address", "add", &new, "dev", NAME])?;
    Ok(())
}
