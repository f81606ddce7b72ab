//! Name patterns with a single `*` wildcard.

/// A name pattern in which the first `*` matches any sequence of characters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Glob(String);

impl Glob {
    #[must_use]
    pub fn new(pattern: String) -> Self {
        Self(pattern)
    }

    #[must_use]
    pub fn fits(&self, text: &str) -> bool {
        match self.0.split_once('*') {
            None => self.0 == text,
            Some((start, end)) => {
                text.len() >= start.len() + end.len()
                    && text.starts_with(start)
                    && text.ends_with(end)
            }
        }
    }

    #[must_use]
    pub fn pattern(&self) -> &str {
        &self.0
    }
}
