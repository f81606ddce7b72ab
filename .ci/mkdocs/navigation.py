"""Makes the site's navigation from the lists in docs/index.md, so that both agree."""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig

ENTRY = re.compile(r"^- \[(.+)\]\((.+)\)$", re.MULTILINE)


def on_config(config: MkDocsConfig) -> None:
    index = Path(config.docs_dir, "index.md").read_text(encoding="utf-8")
    tabs: list[object] = [{"Home": "index.md"}]
    for section in index.split("\n## ")[1:]:
        pages = [{title: page_of(link)} for title, link in ENTRY.findall(section)]
        tabs.append({section.partition("\n")[0]: pages})
    config.nav = tabs


def page_of(link: str) -> str:
    """Returns the page to which a link leads. On the site, deploy/ is among the documents."""
    return "deploy/index.md" if link == "../deploy" else link
