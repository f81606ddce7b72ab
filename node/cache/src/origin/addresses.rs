//! The addresses that the name of an origin may resolve to.
//!
//! Whoever controls a name can point it at any address, including those of services that trust
//! the node's network.

use std::net::{IpAddr, Ipv4Addr};

use weir_metadata::settings::allow_list::AddressRange;

/// Address ranges that are rejected even if the operator has listed them.
const FORBIDDEN: [AddressRange; 11] = [
    // Link-local addresses, which include the metadata services of most clouds.
    AddressRange::v4([169, 254, 0, 0], 16),
    AddressRange::v6([0xfe80, 0, 0, 0, 0, 0, 0, 0], 10),
    // Metadata services elsewhere: Alibaba, Azure, Oracle, AWS.
    AddressRange::v4([100, 100, 100, 200], 32),
    AddressRange::v4([168, 63, 129, 16], 32),
    AddressRange::v4([192, 0, 0, 192], 32),
    AddressRange::v6([0xfd00, 0xec2, 0, 0, 0, 0, 0, 0], 32),
    // Unspecified addresses, which Linux treats as this machine.
    AddressRange::v4([0, 0, 0, 0], 8),
    AddressRange::v6([0; 8], 128),
    // Multicast and broadcast.
    AddressRange::v4([224, 0, 0, 0], 4),
    AddressRange::v4([255; 4], 32),
    AddressRange::v6([0xff00, 0, 0, 0, 0, 0, 0, 0], 8),
];

/// Address ranges that are rejected unless the operator has listed them. The same applies to all of
/// IPv6 outside [`GLOBAL_UNICAST`].
const NON_PUBLIC: [AddressRange; 15] = [
    // Loopback, private networks and carrier-grade NAT.
    AddressRange::v4([127, 0, 0, 0], 8),
    AddressRange::v4([10, 0, 0, 0], 8),
    AddressRange::v4([172, 16, 0, 0], 12),
    AddressRange::v4([192, 168, 0, 0], 16),
    AddressRange::v4([100, 64, 0, 0], 10),
    // Protocol assignments (with Teredo), 6to4 relays, benchmarks and reserved.
    AddressRange::v4([192, 0, 0, 0], 24),
    AddressRange::v6([0x2001, 0, 0, 0, 0, 0, 0, 0], 23),
    AddressRange::v4([192, 88, 99, 0], 24),
    AddressRange::v4([198, 18, 0, 0], 15),
    AddressRange::v4([240, 0, 0, 0], 4),
    // Documentation.
    AddressRange::v4([192, 0, 2, 0], 24),
    AddressRange::v4([198, 51, 100, 0], 24),
    AddressRange::v4([203, 0, 113, 0], 24),
    AddressRange::v6([0x2001, 0xdb8, 0, 0, 0, 0, 0, 0], 32),
    AddressRange::v6([0x3fff, 0, 0, 0, 0, 0, 0, 0], 20),
];

const GLOBAL_UNICAST: AddressRange = AddressRange::v6([0x2000, 0, 0, 0, 0, 0, 0, 0], 3);

/// Returns `true` if a host name may resolve to this address, given the ranges that the operator
/// has listed.
pub(super) fn is_allowed(address: IpAddr, listed: &[AddressRange]) -> bool {
    let address = destination(address);
    let is_in = |ranges: &[AddressRange]| ranges.iter().any(|range| range.contains(address));
    let is_public = (address.is_ipv4() || is_in(&[GLOBAL_UNICAST])) && !is_in(&NON_PUBLIC);
    !is_in(&FORBIDDEN) && (is_public || is_in(listed))
}

/// Returns the IPv4 address that is embedded in an IPv4-mapped, NAT64 or 6to4 address. Other
/// addresses are returned unchanged.
fn destination(address: IpAddr) -> IpAddr {
    let IpAddr::V6(v6) = address else {
        return address;
    };
    match v6.segments() {
        [0, 0, 0, 0, 0, 0xffff, high, low]
        | [0x64, 0xff9b, 0 | 1, 0, 0, 0, high, low]
        | [0x2002, high, low, ..] => Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into(),
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_lead_to_public_addresses_and_listed_ranges() {
        let public = "1.1.1.1 172.32.0.1 100.128.0.1 2606:4700::1 ::ffff:1.1.1.1 64:ff9b::1.1.1.1";
        let private =
            "127.0.0.1 127.9.9.9 10.1.2.3 172.31.255.255 192.168.0.1 100.64.0.1 198.19.0.1
            240.0.0.1 203.0.113.1 ::1 fd12::1 fec0::1 ::10.0.0.1 ::ffff:127.0.0.1 64:ff9b::10.0.0.1
            64:ff9b:1::10.0.0.1 2002:7f00:1:: 2001::1 2001:db8::1";
        let forbidden =
            "169.254.169.254 fe80::1 fd00:ec2::254 100.100.100.200 168.63.129.16 0.0.0.0
            :: 224.0.0.1 255.255.255.255 ff02::1 ::ffff:169.254.169.254 64:ff9b::169.254.169.254
            2002:a9fe:a9fe::1";
        let everything = [AddressRange::v4([0; 4], 0), AddressRange::v6([0; 8], 0)];
        let other = [AddressRange::v4([10, 200, 0, 0], 16)];
        for (addresses, by_default, if_listed) in [
            (public, true, true),
            (private, false, true),
            (forbidden, false, false),
        ] {
            for text in addresses.split_whitespace() {
                let address = text.parse().unwrap();
                assert_eq!(is_allowed(address, &[]), by_default, "{text}");
                assert_eq!(is_allowed(address, &other), by_default, "{text}");
                assert_eq!(is_allowed(address, &everything), if_listed, "{text}");
            }
        }
    }
}
