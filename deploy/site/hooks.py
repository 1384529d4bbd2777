"""MkDocs hooks that make a site from pages that are written for GitHub.

- The navigation is read from the home page, so there is only one list of pages.
- Files outside deploy/docs that the pages link to become part of the site, under project/.
- The help of every command is appended to the CLI reference. That needs Go.
- GitHub's lists and tables are adapted to Python-Markdown.
- Every link and anchor of the finished site is checked. MkDocs 1.4 checks neither anchors nor the navigation.

A warning fails the build, because mkdocs.yml sets `strict`.
"""

import functools
import json
import logging
import os
import re
import subprocess
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

from mkdocs.structure.files import File

log = logging.getLogger("mkdocs.hooks")

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "deploy/docs"
HOME = DOCS / "README.md"
CLI_REFERENCE = DOCS / "reference/cli.md"

CODE_BLOCK = re.compile(r"(^ *```.*?^ *```$)", re.MULTILINE | re.DOTALL)
LINK_PATH = re.compile(r"(?<=\]\()[^):#\s]+(?=[#)])")  # of a relative link, without its anchor
LIST_MARKER = re.compile(r"(-|\d+\.) ")
FOR_CONTRIBUTORS = re.compile(r"project/(ARCHITECTURE|CONTRIBUTING|test/|.*DESIGN)")
INDEX_ENTRY = re.compile(r"(?:-|\d+\.) \[(.+?)\]\(([^)#]+\.md)\)")


# Pages and navigation


def site_path(source):
    """Returns the path that a file of the repository has among the site's sources."""
    source = source.resolve()
    if source.is_relative_to(DOCS):
        return source.relative_to(DOCS).as_posix()
    return "project/" + source.relative_to(ROOT).as_posix()


def on_config(config):
    """Builds the navigation. On the home page, a list item that starts with a link is an entry under its headings."""
    config.nav = [{"Home": site_path(HOME)}]
    headings = []
    for line in CODE_BLOCK.sub("", HOME.read_text("utf-8")).splitlines():
        if line.startswith("## "):
            headings = [line.removeprefix("## ")]
        elif line.startswith("### "):
            headings = [headings[0], line.removeprefix("### ")]
        elif entry := INDEX_ENTRY.match(line):
            section = config.nav
            for heading in headings:
                if not section or heading not in section[-1]:
                    section.append({heading: []})
                section = section[-1][heading]
            section.append({entry[1]: site_path(DOCS / entry[2])})


def on_files(files, config):
    """Adds the files outside deploy/docs that can be reached by links."""
    unread = [Path(page.abs_src_path) for page in files.documentation_pages()]
    while unread:
        page = unread.pop()
        for link in LINK_PATH.findall(CODE_BLOCK.sub("", page.read_text("utf-8"))):
            target = (page.parent / link).resolve()
            if not target.is_file():
                log.warning("%s links to %s, which is not a file", page.relative_to(ROOT), link)
            elif files.get_file_from_path(site_path(target)) is None:
                file = File(site_path(target), config.docs_dir, config.site_dir, config.use_directory_urls)
                file.abs_src_path = str(target)
                files.append(file)
                if file.is_documentation_page():
                    unread.append(target)


def on_nav(nav, config, files):
    listed = {page.file.src_uri for page in nav.pages}
    for file in files.documentation_pages():
        is_user_page = Path(file.abs_src_path).is_relative_to(DOCS)  # the others are on the site because a page links to them
        if is_user_page and file.src_uri not in listed:
            log.warning("%s is not in the navigation; add it to a list in %s", file.src_uri, HOME.relative_to(ROOT))


# The CLI reference


@functools.cache  # `mkdocs serve` builds the site again after each edit
def help_of_all_commands():
    """Builds posthouse, and returns its help as Markdown. As in the tests, POSTHOUSE_TEST_BINARY can name a binary to use instead."""

    def go(command, *args):
        # Git refuses to describe a checkout that belongs to another user, as it does in a container.
        line = ["go", command, "-buildvcs=false", *args]
        return subprocess.run(line, cwd=ROOT, check=True, stdout=subprocess.PIPE, encoding="utf-8").stdout

    with tempfile.TemporaryDirectory() as directory:
        binary = os.environ.get("POSTHOUSE_TEST_BINARY")
        if not binary:
            binary = os.path.join(directory, "posthouse")
            go("build", "-o", binary, "./cmd/posthouse")
        return go("run", "./test/docs/clihelp", binary)


# From GitHub's Markdown to Python-Markdown


def on_page_markdown(markdown, page, config, files):
    source = Path(page.file.abs_src_path)
    if source.resolve() == CLI_REFERENCE:
        markdown += help_of_all_commands()

    def relink(link):
        return os.path.relpath(site_path(source.parent / link[0]), Path(page.file.src_uri).parent)

    parts = CODE_BLOCK.split(markdown)  # text and code blocks take turns
    parts[::2] = [LINK_PATH.sub(relink, text) for text in parts[::2]]
    return "\n".join(adapt_lists("".join(parts).splitlines()))


def adapt_lists(lines):
    """Yields the lines with four spaces for each level of a list. GitHub needs only the width of the item's marker."""
    columns = []  # where the text of each open item starts
    in_code = False
    in_first_paragraph = False  # of an item
    for line in lines:
        text = line.lstrip(" ")
        indent = len(line) - len(text)
        if not text:
            in_first_paragraph = False
            yield ""
            continue
        while columns and indent < columns[-1]:
            columns.pop()
        margin = columns[-1] if columns else 0
        adapted = "    " * len(columns) + line[margin:]

        marker = LIST_MARKER.match(text)
        if text.startswith("```"):
            in_code = not in_code
            in_first_paragraph = False
        elif marker and not in_code:
            if not in_first_paragraph:
                yield ""  # otherwise the item would continue the paragraph before it
            columns.append(indent + marker.end())
            in_first_paragraph = True
        yield adapted


def on_page_content(html, page, config, files):
    """GitHub needs a backslash before a | in a table's code, and Python-Markdown would show it."""
    return re.sub(r"<td.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)


# The finished site


class BuiltPage(HTMLParser):
    """The anchors and links of an HTML file."""

    def __init__(self, path):
        super().__init__()
        self.anchors = set()
        self.links = set()  # pairs of a tag and its URL
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag, attrs):
        for name, value in attrs:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src") and ("rel", "canonical") not in attrs:
                self.links.add((tag, value))


def on_post_build(config):
    site = Path(config.site_dir).resolve()
    trim_search_index(site / "search/search_index.json")
    check_links(site)


def trim_search_index(path):
    """Removes the pages for contributors, which use the same words as the guides and would displace them."""
    index = json.loads(path.read_text("utf-8"))
    index["docs"] = [entry for entry in index["docs"] if not FOR_CONTRIBUTORS.match(entry["location"])]
    path.write_text(json.dumps(index), "utf-8")


def check_links(site):
    # The error page is served at any path, so its links are absolute.
    pages = {path: BuiltPage(path) for path in site.rglob("*.html") if path.name != "404.html"}
    for path, page in pages.items():
        name = path.relative_to(site)
        for tag, link in sorted(page.links):
            url = urlsplit(link)
            if url.scheme or url.netloc:
                if tag != "a":
                    log.warning("%s loads %s from another server; add the file to the repository", name, link)
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if not target.exists():
                log.warning("%s links to %s, which is not on the site", name, link)
            elif url.fragment and target in pages and unquote(url.fragment) not in pages[target].anchors:
                log.warning("%s links to %s, but that page has no such heading", name, link)
