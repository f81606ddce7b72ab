//! Edits an array of tables in TOML text while leaving all other bytes unchanged.
//!
//! `toml_edit` is used only to find positions. Its editing API treats all comments above a table as
//! part of that table, so removing the first rule would also remove the document's header comment.

use std::ops::Range;

use anyhow::Context;
use toml_edit::{Document, Item, TableLike, Value};

/// A TOML document. Each of its arrays may be written as `[[name]]` or as `name = [{ … }]`.
pub(super) struct Text(String);

/// One table of an array, with its byte range from the header or opening brace to its end.
struct Entry<'a> {
    table: &'a dyn TableLike,
    span: Range<usize>,
}

impl Text {
    pub(super) fn new(text: &str) -> Self {
        Self(text.trim_start_matches('\u{feff}').to_owned())
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the index of the table in `array` that has this `name`.
    pub(super) fn find(&self, array: &str, name: &str) -> anyhow::Result<Option<usize>> {
        let document = self.parse()?;
        let has_name =
            |entry: &Entry<'_>| entry.table.get("name").and_then(Item::as_str) == Some(name);
        Ok(entries(&document, array).iter().position(has_name))
    }

    /// Replaces the value of an existing key in a table.
    pub(super) fn set(
        &mut self,
        array: &str,
        index: usize,
        key: &str,
        value: &Value,
    ) -> anyhow::Result<()> {
        let document = self.parse()?;
        let old = entries(&document, array)[index].table.get(key);
        let span = old
            .and_then(Item::span)
            .with_context(|| format!("the entry has no {key}"))?;
        self.0.replace_range(span, &value.to_string());
        Ok(())
    }

    /// Adds a key at the end of a table.
    pub(super) fn add(
        &mut self,
        array: &str,
        index: usize,
        key: &str,
        value: &Value,
    ) -> anyhow::Result<()> {
        let document = self.parse()?;
        let Entry { table, span } = &entries(&document, array)[index];
        if document.get(array).is_some_and(Item::is_array) {
            let ends = table.iter().filter_map(|(_, item)| Some(item.span()?.end));
            let end = ends.max().context("the entry is empty")?;
            self.0.insert_str(end, &format!(", {key} = {value}"));
        } else {
            let line_end = self.0[span.end..].find(['\r', '\n']);
            let end = line_end.map_or(self.0.len(), |at| span.end + at);
            self.0.insert_str(end, &format!("\n{key} = {value}"));
        }
        Ok(())
    }

    /// Inserts a table above the table at index `before` and its leading comment. Appends the table
    /// if `before` is `None`.
    pub(super) fn insert(
        &mut self,
        array: &str,
        before: Option<usize>,
        fields: &[(&str, Value)],
    ) -> anyhow::Result<()> {
        let document = self.parse()?;
        let entries = entries(&document, array);
        let next = before.map(|index| entries[index].span.start);
        let fields: Vec<_> = fields
            .iter()
            .map(|(key, value)| format!("{key} = {value}"))
            .collect();
        let inline = format!("{{ {} }}", fields.join(", "));
        let table = format!("[[{array}]]\n{}\n", fields.join("\n"));
        let inline_array = document
            .get(array)
            .filter(|item| item.is_array())
            .and_then(Item::span);
        let (at, new) = match (inline_array, next, entries.last()) {
            (Some(_), Some(next), _) => (next, format!("{inline}, ")),
            (Some(_), None, Some(last)) => (last.span.end, format!(", {inline}")),
            (Some(brackets), None, None) => (brackets.start + 1, inline),
            (None, Some(next), _) => (self.start_of_comment(next), table + "\n"),
            (None, None, _) if self.0.is_empty() => (0, table),
            (None, None, _) if self.0.ends_with('\n') => (self.0.len(), format!("\n{table}")),
            (None, None, _) => (self.0.len(), format!("\n\n{table}")),
        };
        self.0.insert_str(at, &new);
        Ok(())
    }

    /// Removes a table, but leaves the comments above it.
    pub(super) fn remove(&mut self, array: &str, index: usize) -> anyhow::Result<()> {
        let document = self.parse()?;
        let span = entries(&document, array)[index].span.clone();
        if document.get(array).is_some_and(Item::is_array) {
            self.remove_element(span);
            return Ok(());
        }
        let mut start = self.start_of_line(span.start);
        let line_end = self.0[span.end..].find('\n');
        let mut end = line_end.map_or(self.0.len(), |at| span.end + at + 1);
        // Also remove the blank line that `insert` added.
        let before = &self.0[..start];
        let after = &self.0[end..];
        if before.ends_with("\n\n") && (after.is_empty() || after.starts_with('\n')) {
            start -= 1;
        } else if before.is_empty() && after.starts_with('\n') {
            end += 1;
        }
        self.0.replace_range(start..end, "");
        Ok(())
    }

    /// Removes a string from the list `key` in each table. If it is the only element, removes the
    /// whole table.
    pub(super) fn remove_from(&mut self, array: &str, key: &str, text: &str) -> anyhow::Result<()> {
        loop {
            let document = self.parse()?;
            let entries = entries(&document, array);
            let found = entries.iter().enumerate().find_map(|(index, entry)| {
                let values: Vec<_> = match entry.table.get(key)?.as_value()? {
                    Value::Array(list) => list.iter().collect(),
                    single => vec![single],
                };
                let value = values.iter().find(|value| value.as_str() == Some(text))?;
                Some((index, value.span().filter(|_| values.len() > 1)))
            });
            match found {
                Some((_, Some(element))) => self.remove_element(element),
                Some((index, None)) => self.remove(array, index)?,
                None => return Ok(()),
            }
        }
    }

    /// Removes an element of an inline array, with its comma.
    fn remove_element(&mut self, Range { mut start, mut end }: Range<usize>) {
        let mut rest = self.0[end..].trim_start();
        while rest.starts_with('#') {
            rest = rest
                .split_once('\n')
                .map_or("", |(_, next)| next.trim_start());
        }
        if let Some(after) = rest.strip_prefix(',') {
            let comma =
                self.0.len() - rest.len()..self.0.len() - after.trim_start_matches(' ').len();
            self.0.replace_range(comma, "");
        } else if let Some(before) = self.0[..start].trim_end_matches(' ').strip_suffix(',') {
            start = before.len();
        }
        let line = self.start_of_line(start);
        if self.0[line..start].trim().is_empty() && self.0[end..].starts_with('\n') {
            (start, end) = (line, end + 1);
        }
        self.0.replace_range(start..end, "");
    }

    fn start_of_line(&self, at: usize) -> usize {
        self.0[..at].rfind('\n').map_or(0, |newline| newline + 1)
    }

    /// Returns the offset at which the comment lines directly above `at` start, or the start of its
    /// own line if there are none.
    fn start_of_comment(&self, at: usize) -> usize {
        let start = self.start_of_line(at);
        let lines = self.0[..start].split_inclusive('\n').rev();
        let comment = lines.take_while(|line| line.trim_start().starts_with('#'));
        start - comment.map(str::len).sum::<usize>()
    }

    fn parse(&self) -> anyhow::Result<Document<String>> {
        Ok(Document::parse(self.0.clone())?)
    }
}

fn entries<'a>(document: &'a Document<String>, array: &str) -> Vec<Entry<'a>> {
    match document.get(array) {
        Some(Item::ArrayOfTables(tables)) => {
            let entry = |table: &'a toml_edit::Table| {
                let header = table.span()?;
                let ends = table.iter().filter_map(|(_, item)| Some(item.span()?.end));
                let span = header.start..ends.fold(header.end, usize::max);
                Some(Entry { table, span })
            };
            tables.iter().filter_map(entry).collect()
        }
        Some(Item::Value(Value::Array(values))) => {
            let entry = |value: &'a Value| {
                let table = value.as_inline_table()?;
                let span = value.span()?;
                Some(Entry { table, span })
            };
            values.iter().filter_map(entry).collect()
        }
        _ => Vec::new(),
    }
}
