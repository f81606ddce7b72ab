//! The choice of code for this processor.

use std::{env, error::Error, fmt, sync::LazyLock};

use crate::lanes::{Avx2, ShaNi};

/// The variable that lists paths which must not be used, separated by commas.
pub const DISABLE_VARIABLE: &str = "WEIR_DISABLE_HASHING";

const SHA_NI: &str = "sha-ni";
const AVX2: &str = "avx2";
const AWS_LC: &str = "aws-lc";

/// The code that computes SHA-256.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backend {
    pub(crate) single: Single,
    pub(crate) many: Many,
}

/// The code for one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Single {
    /// It uses the SHA extensions where there are any, and portable code elsewhere.
    Sha2,
    /// It has assembly for processors without them.
    AwsLc,
}

/// The code for several messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Many {
    OneByOne,
    ShaNi(ShaNi),
    Avx2(Avx2),
}

/// A word in [`DISABLE_VARIABLE`] that names no path.
#[derive(Debug)]
pub struct UnknownPath(String);

impl Backend {
    /// The one that this process uses. An invalid variable disables nothing: programs report it
    /// with [`Self::from_environment`].
    #[must_use]
    pub fn selected() -> Self {
        static SELECTED: LazyLock<Backend> =
            LazyLock::new(|| Backend::from_environment().unwrap_or_else(|_| Backend::fastest(&[])));
        *SELECTED
    }

    /// The fastest that [`DISABLE_VARIABLE`] allows.
    pub fn from_environment() -> Result<Self, UnknownPath> {
        let list = env::var_os(DISABLE_VARIABLE).unwrap_or_default();
        Self::without(&list.to_string_lossy())
    }

    /// The fastest that uses none of the listed paths.
    pub fn without(list: &str) -> Result<Self, UnknownPath> {
        let words = list.split(|it: char| it == ',' || it.is_whitespace());
        let paths = words.filter(|word| !word.is_empty()).map(|word| {
            let name = word.replace('_', "-");
            let is_named = |path: &&str| path.eq_ignore_ascii_case(&name);
            let path = [SHA_NI, AVX2, AWS_LC].into_iter().find(is_named);
            path.ok_or_else(|| UnknownPath(word.to_owned()))
        });
        Ok(Self::fastest(&paths.collect::<Result<Vec<_>, _>>()?))
    }

    /// Every one that this processor can run, the fastest first.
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
            let (single, many) = (Single::Sha2, Many::ShaNi(lanes));
            return Self { single, many };
        }
        let lanes = Avx2::detect().filter(|_| is_allowed(AVX2));
        Self {
            single: match cfg!(target_arch = "x86_64") && is_allowed(AWS_LC) {
                true => Single::AwsLc,
                false => Single::Sha2,
            },
            many: lanes.map_or(Many::OneByOne, Many::Avx2),
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let single = match self.single {
            Single::Sha2 => "sha2",
            Single::AwsLc => AWS_LC,
        };
        match self.many {
            Many::OneByOne => write!(out, "{single}"),
            Many::ShaNi(_) => write!(out, "{single}+{SHA_NI}"),
            Many::Avx2(_) => write!(out, "{single}+{AVX2}"),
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
