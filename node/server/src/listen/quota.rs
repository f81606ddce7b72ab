//! Callers as they are counted, and how many connections each has.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;
use weir_auth::access::Identity;

/// The one who is counted.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Holder {
    Machine(IpAddr),
    Proven(Identity),
}

/// A count for each [`Holder`]. It takes memory only for those that hold something.
#[derive(Default)]
pub(super) struct Quota {
    /// A blocking mutex: held to change one number.
    held: Mutex<HashMap<Holder, usize>>,
}

/// Counts against a quota until it is dropped.
pub(super) struct QuotaPermit {
    quota: Arc<Quota>,
    holder: Holder,
}

impl Holder {
    /// By the address that a machine cannot change at will: of IPv6, its network (64 bits).
    pub(super) fn machine(address: IpAddr) -> Self {
        Self::Machine(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        })
    }

    /// By an identity; none if anybody could claim it.
    pub(super) fn proven(identity: &Identity) -> Option<Self> {
        let is_proven = !matches!(
            identity,
            Identity::Anonymous | Identity::Expired | Identity::Rejected(_)
        );
        is_proven.then(|| Self::Proven(identity.clone()))
    }
}

impl Quota {
    /// Counts one more; none if the holder has `limit` already, which is at least one.
    pub(super) fn take(self: &Arc<Self>, holder: Holder, limit: usize) -> Option<QuotaPermit> {
        let mut held = self.held.lock();
        let count = held.entry(holder.clone()).or_default();
        (*count < limit).then(|| {
            *count += 1;
            let quota = Arc::clone(self);
            QuotaPermit { quota, holder }
        })
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let mut held = self.quota.held.lock();
        match held.get_mut(&self.holder) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(held.remove(&self.holder)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_holder_has_its_own_limit_and_is_forgotten_afterwards() {
        let quota = Arc::<Quota>::default();
        let take = |address: &str| quota.take(Holder::machine(address.parse().unwrap()), 2);
        let permits = ["2001:db8::1", "2001:db8::2", "2001:db8::3", "2001:db8:1::1"].map(take);
        assert_eq!(
            permits.each_ref().map(Option::is_some),
            [true, true, false, true]
        );
        drop(permits);
        assert!(quota.held.lock().is_empty());
    }
}
