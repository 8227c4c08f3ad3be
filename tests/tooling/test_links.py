"""Checks the links between the pages, and those from Roster's messages, files and comments to the pages."""

import os
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCE_DIRECTORIES = ("src", "crates", "proto", "cluster", "scripts", "tests")
IGNORED_DIRECTORIES = {"target", "node_modules", "__pycache__", "corpus"}


def files(*directories):
    for directory in directories:
        for parent, children, names in os.walk(ROOT / directory):
            children[:] = set(children) - IGNORED_DIRECTORIES
            yield from (Path(parent, name) for name in names)


def prose(page):
    return re.sub(r"(?ms)^```.*?^```", "", page.read_text())


def anchors(page):
    """Returns the anchors that GitHub gives to the headings of a page."""
    found = set()
    for heading in re.findall(r"(?m)^#+ (.*)", prose(page)):
        name = re.sub(r"\]\(.*?\)|[^\w\- ]", "", heading.lower()).replace(" ", "-")
        candidates = [name, *(f"{name}-{number + 1}" for number in range(len(found)))]
        found.add(next(candidate for candidate in candidates if candidate not in found))
    return found


def relative_links(page):
    return re.findall(r"\]\((?!\w+:)([^)\s]+)\)", re.sub(r"`[^`]*`", "", prose(page)))


def resolves(link, page=ROOT / "README.md"):
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    return target.exists() and (not anchor or anchor in anchors(target))


def broken_links(page):
    return [link for link in relative_links(page) if not resolves(link, page)]


def test_broken_links_are_found(tmp_path):
    page = tmp_path / "a.md"
    page.write_text("# It's `A`\n# It's A\n```\n# b\n```\n[1](#its-a) [2](a.md#its-a-1) [3](#b) [4](b.md)")
    assert broken_links(page) == ["#b", "b.md"]


def test_links_between_pages_resolve():
    pages = [*ROOT.glob("*.md"), *(file for file in files("docs", *SOURCE_DIRECTORIES) if file.suffix == ".md")]
    assert [(page, link) for page in pages for link in broken_links(page)] == []


def test_links_in_the_source_resolve():
    pattern = re.compile(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?")
    texts = ((file, file.read_text(errors="replace")) for file in files(*SOURCE_DIRECTORIES))
    links = [(file, link) for file, text in texts for link in pattern.findall(text)]
    assert any(file.name == "alerts.yml" for file, _ in links)
    assert [(file, link) for file, link in links if not resolves(link)] == []


def test_index_has_the_printed_anchor_of_each_alarm():
    """A unit test of the alarms checks that their page has a section for each kind."""
    kinds = anchors(ROOT / "docs/operate/alarms.md")
    assert "no_quorum" in kinds
    assert kinds <= anchors(ROOT / "docs/operations.md")


def test_manual_lists_every_topic():
    listed = {ROOT / "docs" / link for link in relative_links(ROOT / "docs/README.md")}
    assert {page for topic in ("use", "operate", "reference") for page in ROOT.glob(f"docs/{topic}/*.md")} <= listed
