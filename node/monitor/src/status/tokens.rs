//! Warnings about client tokens that are in use, and are about to expire.

use serde::{Deserialize, Serialize};
use weir_metadata::client_tokens::ClientTokens;

use super::time_text;

const DAY: u64 = 86_400;

/// A warning begins this long before the expiry, or with the last third of a shorter life.
const WARNING_SECONDS: u64 = 14 * DAY;

/// A token counts as in use for this long, which covers a monthly job.
const IN_USE_SECONDS: u64 = 35 * DAY;

const MAX_LISTED: usize = 20;

/// An operator's token that is in use, and has expired or will soon. Times are Unix seconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiringToken {
    pub name: String,
    pub expires_at: u64,
    pub last_used_at: u64,
    pub expired: bool,
}

impl ExpiringToken {
    pub fn among(tokens: &ClientTokens, now: u64) -> Vec<Self> {
        let expiring = tokens.by_name.iter().filter_map(|(name, token)| {
            let expires_at = token.expires_at.filter(|_| token.person.is_none())?;
            let last_used_at = *tokens.last_used.get(name)?;
            let expired = expires_at <= now;
            let notice = WARNING_SECONDS.min(expires_at.saturating_sub(token.created_at) / 3);
            // Attempts count as uses, so an expired token is reported while a job keeps sending it.
            let in_use_until = last_used_at + if expired { 2 * DAY } else { IN_USE_SECONDS };
            (expires_at <= now + notice && now < in_use_until).then(|| Self {
                name: name.clone(),
                expires_at,
                last_used_at,
                expired,
            })
        });
        let mut expiring: Vec<_> = expiring.collect();
        expiring.sort_by_key(|token| token.expires_at.abs_diff(now));
        expiring.truncate(MAX_LISTED);
        expiring
    }

    pub(super) fn text(&self) -> String {
        let name = &self.name;
        let verb = if self.expired { "expired" } else { "expires" };
        let [end, used] = [self.expires_at, self.last_used_at].map(time_text);
        format!(
            "token:{name} {verb} at {end}, and was last used at {used}; renew it with \
             `weir client-token create {name} --replace`"
        )
    }
}
