//! Limits the bytes that are downloaded in vain.
//!
//! The proxy cannot see which blobs its client has. So it pays for each blob that it downloads
//! ahead, and gets that back when the client asks for the blob. Its only income is a tenth of what
//! clients read. However wrong its guesses are, it therefore wastes no more than that tenth, and
//! while they are right, it can run further and further ahead.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// The balance with which a build begins. It covers the metadata of the first few artifacts.
const INITIAL_BYTES: i64 = 32 << 10;

/// Maximum balance. It is enough to keep a link of 1 Gbit/s busy.
const MAX_BYTES: i64 = 48 << 20;

/// The bytes that clients have to read for one byte of income.
const INCOME_DIVISOR: u64 = 10;

/// Time without reads after which the balance of one build is not left to the next.
const IDLE_TIME: Duration = Duration::from_secs(5);

pub(super) struct Credit {
    // A blocking mutex, held for arithmetic only.
    account: Mutex<Account>,
    grown: Notify,
}

struct Account {
    balance: i64,
    read_at: Instant,
}

impl Default for Credit {
    fn default() -> Self {
        let balance = INITIAL_BYTES;
        let read_at = Instant::now();
        Self {
            account: Mutex::new(Account { balance, read_at }),
            grown: Notify::new(),
        }
    }
}

impl Credit {
    /// Records that a client reads blobs, of which `paid_bytes` were downloaded ahead.
    pub(super) fn earn(&self, read_bytes: u64, paid_bytes: u64) {
        self.with_account(|account| {
            let income = read_bytes / INCOME_DIVISOR + paid_bytes;
            let balance = account.balance.saturating_add_unsigned(income);
            (account.balance, account.read_at) = (balance.min(MAX_BYTES), Instant::now());
        });
        self.grown.notify_waiters();
    }

    /// Pays for a download, unless the balance is too low. What costs nothing is always allowed.
    pub(super) fn try_spend(&self, bytes: u64) -> bool {
        self.with_account(|account| {
            let rest = account.balance.saturating_sub_unsigned(bytes);
            let is_allowed = rest >= 0 || bytes == 0;
            if is_allowed {
                account.balance = rest;
            }
            is_allowed
        })
    }

    /// Waits until the balance allows a download, and pays for it.
    pub(super) async fn spend(&self, bytes: u64) {
        loop {
            let grown = self.grown.notified();
            if self.try_spend(bytes) {
                return;
            }
            grown.await;
        }
    }

    /// Pays for a download whose size was not known in advance, even if that leaves a debt.
    pub(super) fn charge(&self, bytes: u64) {
        self.with_account(|account| {
            account.balance = account.balance.saturating_sub_unsigned(bytes)
        });
    }

    /// Takes back a payment for a download that has not happened.
    pub(super) fn refund(&self, bytes: u64) {
        self.with_account(|account| {
            account.balance = account.balance.saturating_add_unsigned(bytes)
        });
    }

    fn with_account<T>(&self, change: impl FnOnce(&mut Account) -> T) -> T {
        let mut account = self.account.lock();
        if account.read_at.elapsed() >= IDLE_TIME {
            account.balance = account.balance.min(INITIAL_BYTES);
        }
        change(&mut account)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Spends all that can be spent, and returns the number of KiB.
    fn exhaust(credit: &Credit) -> usize {
        (0..).take_while(|_| credit.try_spend(1 << 10)).count()
    }

    #[tokio::test(start_paused = true)]
    async fn wrong_guesses_cost_a_tenth_of_the_reads_and_right_ones_nothing() {
        let credit = Credit::default();
        assert_eq!(exhaust(&credit), 32);
        credit.earn(1_000 << 10, 0);
        assert_eq!(exhaust(&credit), 100);
        credit.earn(100 << 10, 100 << 10);
        assert_eq!(exhaust(&credit), 110);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_takes_the_balance_of_the_last_build_and_adds_nothing() {
        let credit = Credit::default();
        credit.earn(1 << 30, 0);
        for expected in [32, 0] {
            sleep(IDLE_TIME).await;
            assert_eq!(exhaust(&credit), expected);
        }
    }
}
