//! Selection of the SHA-256 implementation for this processor.

use std::{env, error::Error, fmt, sync::LazyLock};

use crate::lanes::{Avx2, ShaNi};

/// Environment variable with a comma-separated list of hashing implementations that must not be
/// used.
pub const DISABLE_VARIABLE: &str = "WEIR_DISABLE_HASHING";

const SHA_NI: &str = "sha-ni";
const AVX2: &str = "avx2";
const AWS_LC: &str = "aws-lc";

/// A combination of SHA-256 implementations: one for single messages and one for batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backend {
    pub(crate) single: SingleHasher,
    pub(crate) many: BatchHasher,
}

/// The implementation that hashes a single message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SingleHasher {
    /// The `sha2` crate, which uses the SHA extensions if available and portable code otherwise.
    Sha2,
    /// AWS-LC, which has assembly code for processors without the SHA extensions.
    AwsLc,
}

/// The implementation that hashes a batch of messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BatchHasher {
    OneByOne,
    ShaNi(ShaNi),
    Avx2(Avx2),
}

/// Error for an entry in [`DISABLE_VARIABLE`] that is not the name of an implementation.
#[derive(Debug)]
pub struct UnknownPath(String);

impl Backend {
    /// Returns the backend that this process uses. An invalid environment variable is ignored here;
    /// programs report it by calling [`Self::from_environment`].
    #[must_use]
    pub fn selected() -> Self {
        static SELECTED: LazyLock<Backend> =
            LazyLock::new(|| Backend::from_environment().unwrap_or_else(|_| Backend::fastest(&[])));
        *SELECTED
    }

    /// Returns the fastest backend that [`DISABLE_VARIABLE`] allows.
    pub fn from_environment() -> Result<Self, UnknownPath> {
        let list = env::var_os(DISABLE_VARIABLE).unwrap_or_default();
        Self::without(&list.to_string_lossy())
    }

    /// Returns the fastest backend that uses none of the implementations in `list`.
    pub fn without(list: &str) -> Result<Self, UnknownPath> {
        let words = list.split(|list: char| list == ',' || list.is_whitespace());
        let paths = words.filter(|word| !word.is_empty()).map(|word| {
            let name = word.replace('_', "-");
            let is_named = |path: &&str| path.eq_ignore_ascii_case(&name);
            let path = [SHA_NI, AVX2, AWS_LC].into_iter().find(is_named);
            path.ok_or_else(|| UnknownPath(word.to_owned()))
        });
        Ok(Self::fastest(&paths.collect::<Result<Vec<_>, _>>()?))
    }

    /// Returns all backends that this processor supports, fastest first.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let lists: [&[_]; 5] = [
            &[],
            &[SHA_NI],
            &[SHA_NI, AWS_LC],
            &[SHA_NI, AVX2],
            &[SHA_NI, AVX2, AWS_LC],
        ];
        let mut all = Vec::new();
        for backend in lists.map(Self::fastest) {
            if !all.contains(&backend) {
                all.push(backend);
            }
        }
        all
    }

    fn fastest(disabled: &[&str]) -> Self {
        let is_allowed = |path| !disabled.contains(&path);
        if let Some(lanes) = ShaNi::detect().filter(|_| is_allowed(SHA_NI)) {
            let single = SingleHasher::Sha2;
            let many = BatchHasher::ShaNi(lanes);
            return Self { single, many };
        }
        let lanes = Avx2::detect().filter(|_| is_allowed(AVX2));
        Self {
            single: if cfg!(target_arch = "x86_64") && is_allowed(AWS_LC) {
                SingleHasher::AwsLc
            } else {
                SingleHasher::Sha2
            },
            many: lanes.map_or(BatchHasher::OneByOne, BatchHasher::Avx2),
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let single = match self.single {
            SingleHasher::Sha2 => "sha2",
            SingleHasher::AwsLc => AWS_LC,
        };
        match self.many {
            BatchHasher::OneByOne => write!(out, "{single}"),
            BatchHasher::ShaNi(_) => write!(out, "{single}+{SHA_NI}"),
            BatchHasher::Avx2(_) => write!(out, "{single}+{AVX2}"),
        }
    }
}

impl fmt::Display for UnknownPath {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(word) = self;
        write!(
            out,
            "{DISABLE_VARIABLE} has the unknown word {word:?}; list any of {SHA_NI}, {AVX2} and {AWS_LC}"
        )
    }
}

impl Error for UnknownPath {}
