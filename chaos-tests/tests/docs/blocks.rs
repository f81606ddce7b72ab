//! Parses the commands of a Markdown page: its code blocks with the comments above them, and its
//! inline code.

use anyhow::{Context, Result, ensure};
use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag, TagEnd};

/// Languages that are rejected for a block, because its commands would silently not run.
const NOT_SH: &[&str] = &["", "bash", "console", "shell", "zsh"];

/// The keys allowed in the comment above a block. Each line of that comment is `key: value`.
const KEYS: &[&str] = &[
    "not run", "on", "for", "before", "after", "shows", "file", "again", "dns", "down",
];

/// A page of the documentation.
pub(crate) struct Page {
    pub(crate) blocks: Vec<Block>,
    /// The inline code spans.
    pub(crate) spans: Vec<String>,
}

/// A fenced block.
pub(crate) struct Block {
    /// The file and line of the block, such as `README.md:16`.
    pub(crate) place: String,
    /// The heading above the block.
    pub(crate) section: String,
    pub(crate) language: String,
    /// `true` if the reader types these commands. A script that they save as a file is not run.
    pub(crate) is_shell: bool,
    pub(crate) text: String,
    /// The `text` block directly after a shell block, which shows its output.
    pub(crate) output: String,
    notes: Vec<(String, String)>,
}

impl Page {
    pub(crate) fn parse(path: &str, text: &str) -> Result<Page> {
        let mut page = Page {
            blocks: Vec::new(),
            spans: Vec::new(),
        };
        let mut comment = String::new();
        let (mut section, mut last_end) = ("", 0);
        let (mut is_in_block, mut is_output) = (false, false);
        for (event, range) in Parser::new(text).into_offset_iter() {
            match event {
                Event::Start(Tag::HtmlBlock) => comment.clear(),
                Event::Start(Tag::Heading { .. }) => {
                    section = text[range].trim_start_matches('#').trim();
                }
                Event::Html(line) => comment += &line,
                Event::End(TagEnd::HtmlBlock) => {}
                Event::Start(Tag::CodeBlock(kind)) => {
                    let line = text[..range.start].matches('\n').count() + 1;
                    let place = format!("{path}:{line}");
                    let language = match kind {
                        CodeBlockKind::Fenced(language) => language,
                        CodeBlockKind::Indented => "".into(),
                    };
                    ensure!(
                        !NOT_SH.contains(&&*language),
                        "{place}: a block must begin with ```sh if it has commands, and with \
                         another language, e.g. ```text, if it has none"
                    );
                    is_output = &*language == "text"
                        && page.blocks.last().is_some_and(|last| last.is_shell)
                        && text[last_end..range.start].trim().is_empty();
                    (is_in_block, last_end) = (true, range.end);
                    if is_output {
                        continue;
                    }
                    let notes = notes(&comment).with_context(|| place.clone())?;
                    let is_file = notes.iter().any(|(key, _)| key == "file");
                    page.blocks.push(Block {
                        section: section.into(),
                        output: String::new(),
                        language: language.to_string(),
                        is_shell: &*language == "sh" && !is_file,
                        text: String::new(),
                        notes,
                        place,
                    });
                }
                Event::Text(more) if is_in_block => {
                    let block = page
                        .blocks
                        .last_mut()
                        .context("the text is outside a block")?;
                    match is_output {
                        true => block.output += &more,
                        false => block.text += &more,
                    }
                }
                Event::Code(span) => page.spans.push(span.into_string()),
                _ => {
                    is_in_block = false;
                    comment.clear();
                }
            }
        }
        Ok(page)
    }
}

impl Block {
    /// Returns the values of a key in the comment above the block.
    pub(crate) fn notes(&self, key: &str) -> impl Iterator<Item = &str> {
        let notes = self.notes.iter();
        notes.filter_map(move |(name, value)| (name == key).then_some(&**value))
    }

    /// Returns `true` if the comment above the block gives a reason not to run it.
    pub(crate) fn is_skipped(&self) -> bool {
        self.notes("not run").next().is_some()
    }
}

fn notes(comment: &str) -> Result<Vec<(String, String)>> {
    let text = comment.trim();
    let text = text.strip_prefix("<!--").unwrap_or(text);
    let text = text.strip_suffix("-->").unwrap_or(text);
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let note = |line: &str| {
        let (key, value) = line.split_once(": ").unwrap_or((line, ""));
        ensure!(
            KEYS.contains(&key) && !value.is_empty(),
            "invalid note {line:?} above the block: expected one of {KEYS:?} with a value"
        );
        Ok((key.to_owned(), value.to_owned()))
    };
    lines.map(note).collect()
}

#[test]
fn blocks_are_found_with_their_notes() {
    let text = "Text with `weir\nstatus`.\n\n<!-- on: a b\nshows: x: y -->\n```sh\none\ntwo\n```\n\
                \n```text\nprinted\n```\n\
                <!-- not run: too long -->\n\n- in a list:\n\n  ```sh\n  three\n  ```\n";
    let page = Page::parse("page", text).unwrap();
    assert_eq!(page.spans, ["weir status"]);
    let [first, second] = &page.blocks[..] else {
        panic!("expected two blocks");
    };
    assert_eq!(
        (&*first.place, &*first.text, first.is_shell),
        ("page:6", "one\ntwo\n", true)
    );
    assert_eq!(first.output, "printed\n");
    assert_eq!(first.notes("on").collect::<Vec<_>>(), ["a b"]);
    assert_eq!(first.notes("shows").collect::<Vec<_>>(), ["x: y"]);
    assert!(
        !second.is_skipped(),
        "the comment is above the list, not the block"
    );
    assert_eq!(second.text, "three\n");
    let misspelled = "<!-- nor run: x -->\n```sh\nx\n```\n";
    for wrong in ["```bash\nx\n```\n", "```\nx\n```\n", "    x\n", misspelled] {
        assert!(Page::parse("page", wrong).is_err(), "{wrong}");
    }
}
