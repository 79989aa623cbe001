"""A preprocessor of mdBook, which keeps all links of the book inside of it (docs/book.toml).

Links in the pages are written for the source tree, but the book's root is docs/. So the pages at
the root of the tree, such as ARCHITECTURE.md, move into the book, and links to them follow. A link
to any other file outside of docs/ becomes text that names the file.
"""

import json
import re
import sys
from posixpath import dirname, join, normpath, relpath

LINK = re.compile(r"\[([^\]]*)\]\(([^):#]+)(#[^)]*)?\)")


def path_in_book(path):
    """The path in the book of a file of the source tree, or None if the book doesn't have it."""
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    if path == "README.md":
        return "index.md"
    return path if path.endswith(".md") and "/" not in path else None


def move(chapter):
    """Gives a chapter its path in the book, and rewrites its links."""
    source = normpath(join("docs", chapter["path"]))
    chapter["path"] = path_in_book(source)

    def rewrite(link):
        text, target, anchor = link[1], normpath(join(dirname(source), link[2])), link[3] or ""
        if moved := path_in_book(target):
            return f"[{text}]({relpath(moved, dirname(chapter['path']) or '.')}{anchor})"
        return f"`{target}`" if target.endswith(text.rstrip("/")) else f"{text} (`{target}`)"

    chapter["content"] = LINK.sub(rewrite, chapter["content"])


def move_all(items):
    """Moves each chapter among these items of the table of contents, and those below it."""
    for item in items:
        if "Chapter" in item:
            move(item["Chapter"])
            move_all(item["Chapter"]["sub_items"])


# mdBook first asks, with arguments, whether the preprocessor supports its renderer.
if len(sys.argv) == 1:
    _, book = json.load(sys.stdin)
    move_all(book["items"])
    json.dump(book, sys.stdout)
