//! Parses the commands of a Markdown page: its code blocks with their notes, and its
//! inline code.

use anyhow::{Context, Result, ensure};
use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag, TagEnd};

use crate::notes::{Notes, PageNotes};

/// Languages that are rejected for a block, because its commands would silently not run.
const NOT_SH: &[&str] = &["", "bash", "console", "shell", "zsh"];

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
    notes: Notes,
}

impl Page {
    pub(crate) fn parse(path: &str, text: &str, mut page_notes: PageNotes) -> Result<Page> {
        let mut page = Page {
            blocks: Vec::new(),
            spans: Vec::new(),
        };
        let mut comment = String::new();
        let mut section = "";
        let mut last_end = 0;
        let mut is_in_block = false;
        let mut is_output = false;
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
                    let notes = page_notes.take(&comment).with_context(|| place.clone())?;
                    let is_file = !notes.get("file").is_empty();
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
                    if is_output {
                        block.output += &more
                    } else {
                        block.text += &more
                    }
                }
                Event::Code(span) => page.spans.push(span.into_string()),
                _ => {
                    is_in_block = false;
                    comment.clear();
                }
            }
        }
        page_notes.finish().with_context(|| path.to_owned())?;
        Ok(page)
    }
}

impl Block {
    /// Returns the values of a key in the block's notes.
    pub(crate) fn notes(&self, key: &str) -> impl Iterator<Item = &str> {
        self.notes.get(key).iter().map(String::as_str)
    }

    /// Returns `true` if the block's notes give a reason not to run it.
    pub(crate) fn is_skipped(&self) -> bool {
        self.notes("not_run").next().is_some()
    }
}

#[test]
fn blocks_are_found_with_their_notes() {
    let text = "Text with `weir\nstatus`.\n\n<!-- first -->\n```sh\none\ntwo\n```\n\
                \n```text\nprinted\n```\n\
                <!-- list -->\n\n- in a list:\n\n  ```sh\n  three\n  ```\n";
    let parse = |text, notes| Page::parse("page", text, PageNotes::parse(notes)?);
    let page = parse(text, "[first]\non = 'a b'\nshows = ['x', 'y']").unwrap();
    assert_eq!(page.spans, ["weir status"]);
    let [first, second] = &page.blocks[..] else {
        panic!("expected two blocks");
    };
    assert_eq!(
        (&*first.place, &*first.text, first.is_shell),
        ("page:5", "one\ntwo\n", true)
    );
    assert_eq!(first.output, "printed\n");
    assert_eq!(first.notes("on").collect::<Vec<_>>(), ["a b"]);
    assert_eq!(first.notes("shows").collect::<Vec<_>>(), ["x", "y"]);
    assert!(
        !second.is_skipped(),
        "the comment is above the list, not the block"
    );
    assert_eq!(second.text, "three\n");
    let named = "<!-- a -->\n```sh\nx\n```\n";
    for (text, notes) in [
        ("```bash\nx\n```\n", ""),
        ("```\nx\n```\n", ""),
        ("    x\n", ""),
        (named, ""),
        (named, "[a]\nnor_run = 'x'"),
        (named, "[a]\n[b]"),
    ] {
        assert!(parse(text, notes).is_err(), "{text}{notes}");
    }
}
