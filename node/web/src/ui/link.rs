//! Relative links between pages.

use std::fmt;

use url::form_urlencoded;

use crate::browse::Instance;

/// A relative link to a page, with query parameters. Only the parameters may contain user input.
#[derive(Clone)]
pub struct Link {
    page: String,
    parameters: Vec<(String, String)>,
}

impl Link {
    pub fn to(page: &str) -> Self {
        Self::parse(page, "")
    }

    pub(super) fn within(instance: &Instance, page: &str) -> Self {
        Self::to(page).with("instance", instance.name())
    }

    /// Creates a link to the project, element, artifact or release with this name.
    pub(super) fn named(instance: &Instance, page: &str, name: &str) -> Self {
        Self::within(instance, page).with("name", name)
    }

    pub(crate) fn parse(page: &str, query: &str) -> Self {
        Self {
            page: page.to_owned(),
            parameters: form_urlencoded::parse(query.as_bytes())
                .into_owned()
                .collect(),
        }
    }

    /// Sets a query parameter, replacing any previous value.
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.parameters.retain(|(known, _)| known != name);
        self.parameters.push((name.to_owned(), value.to_string()));
        self
    }

    /// Returns a link to another page with the same parameters.
    pub(super) fn on(self, page: &str) -> Self {
        let page = page.to_owned();
        Self { page, ..self }
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // With `./`, no name can be read as a scheme or a host.
        write!(f, "./{}", self.page)?;
        let mut query = form_urlencoded::Serializer::new(String::new());
        match &*query.extend_pairs(&self.parameters).finish() {
            "" => Ok(()),
            query => write!(f, "?{query}"),
        }
    }
}
