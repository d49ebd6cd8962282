#!/usr/bin/env python3
"""Fails if a Markdown page below a directory has a relative link to no file or heading below that directory.

Usage: check_links.py DIRECTORY
"""

import re
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit


def prose(page: Path) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page.read_text("utf-8"), flags=re.DOTALL | re.MULTILINE)


def links(page: Path) -> list[str]:
    text = re.sub(r"`[^`]*`", "", prose(page))
    return re.findall(r"\]\(([^)\s]+)", text) + re.findall(r"^\[[^\]]+\]: +(\S+)", text, re.MULTILINE)


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ +(.*)", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def is_dead(root: Path, page: Path, link: str) -> bool:
    url = urlsplit(link)
    if url.scheme:
        return False
    target = (page.parent / unquote(url.path)).resolve() if url.path else page
    if not target.exists() or not target.is_relative_to(root):
        return True
    return bool(url.fragment) and target.suffix == ".md" and url.fragment not in anchors(target)


def main() -> None:
    root = Path(sys.argv[1]).resolve()
    found = [(page, link) for page in sorted(root.rglob("*.md")) for link in links(page)]
    dead = [f"{page.relative_to(root)}: {link}" for page, link in found if is_dead(root, page, link)]
    if dead or not found:
        sys.exit("\n".join(dead) or f"no links below {root}")
    print(f"{len(found)} links, none dead")


if __name__ == "__main__":
    main()
