"""Pages for the files and folders of deploy/, so that links to them work on the site, too."""

import re
import subprocess
from pathlib import Path

from mkdocs.structure.files import File

ROOT = Path(__file__).resolve().parents[2]

# On the site deploy/ is within the documents: one folder less away.
LINK = re.compile(r"\]\(\.\./((?:\.\./)*)(deploy[^)#]*)")


def on_files(files, config):
    # Only what Git knows: who tries the samples leaves secrets and keys beside them.
    # An archive of the sources has no Git.
    command = "git ls-files deploy" if (ROOT / ".git").exists() else "find deploy -type f"
    known = subprocess.check_output(command.split(), cwd=ROOT, text=True)
    samples = [Path(line) for line in known.splitlines()]

    def add(path, text):
        head = f"---\nsearch: {{boost: 0.1}}\n---\n# {path}\n\n"
        files.append(File.generated(config, page_of(path), content=head + text))

    for path in samples:
        text = (ROOT / path).read_text(encoding="utf-8")
        add(path, f"````{path.suffix[1:]}\n{text}````\n")
    for folder in sorted({folder for path in samples for folder in path.parents if folder.name}):
        within = [path.relative_to(folder) for path in samples if folder in path.parents]
        add(folder, "".join(f"- [{path}]({path}.md)\n" for path in within))
    return files


def on_page_markdown(markdown, **_):
    return LINK.sub(lambda link: f"]({link[1]}{page_of(Path(link[2]))}", markdown)


def page_of(path):
    return f"{path}/index.md" if (ROOT / path).is_dir() else f"{path}.md"
