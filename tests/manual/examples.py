"""Finds the examples in the documentation: the code blocks that follow a comment `<!-- example: NAME -->`."""

import re
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]


def read_pages(*pages):
    """Returns the text of some pages of the documentation."""
    return "".join((CHECKOUT / page).read_text() for page in pages)


def parse_examples(text):
    """Returns the code blocks by their names."""
    found = dict(re.findall(r"<!-- example: (\S+) -->\n+```\w*\n(.*?)```\n", text, re.DOTALL))
    named = re.findall(r"<!-- example: (\S+) -->", text)
    assert sorted(found) == sorted(named), f"an example has no code block, or its name isn't unique: {named}"
    return found


def example(page, name):
    """Returns an example of a page, or of one in a tuple of pages."""
    found = parse_examples(read_pages(page) if isinstance(page, str) else read_pages(*page))
    assert name in found, f"{page} has no example {name}"
    return found[name]
