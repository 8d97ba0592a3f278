"""Awkward data, and brief names for the parts of a view."""

from __future__ import annotations

import re
from urllib.parse import unquote_plus

MARKUP = "<img src=x onerror=alert(1)><b>bold</b>"
FOREIGN = "注文の処理 מחסן 🚚"
LONG = "unbroken" * 40
BINARY = {"base64": "/wD+AQ=="}
READER = ("read topic:*", "read group:*")
_CHANGES = re.compile("Retry|Purge|Cancel|Pause|Resume|Reset|Delete|Remove|Add")


def rows(page, text=None):
    """The rows of the view's lists."""
    return page.locator("main tbody tr", has_text=text)


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def link(within, name):
    return within.get_by_role("link", name=name, exact=True)


def tab(page, name):
    return page.get_by_role("navigation", name="Tabs").get_by_role("link", name=name)


def stat(page, label):
    return page.locator(".stat", has_text=label).locator("b")


def dialog(page):
    return page.get_by_role("dialog")


def search(page, text):
    """Type into the list's filter, and wait until the address has it."""
    page.locator("main").get_by_role("searchbox").fill(text)
    page.wait_for_url(lambda url: unquote_plus(url.partition(".q=")[2].partition("&")[0]) == text)


def is_whole(element):
    """Whether nothing of it is cut off, or has to be scrolled to."""
    return element.evaluate("(it) => it.scrollWidth <= it.clientWidth && it.scrollHeight <= it.clientHeight")


def changing_buttons(page):
    """The buttons of the view that would change something."""
    return page.locator("main button").filter(has_text=_CHANGES)


def elements_from_markup(page):
    return page.locator("main img, main b:text-is('bold'), dialog img")
