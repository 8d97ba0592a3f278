"""The views of the schema registry."""

from __future__ import annotations

import json
from urllib.parse import quote

from playwright.sync_api import expect

from tests.integration.console.looking import (
    FOREIGN,
    LONG,
    MARKUP,
    READER,
    changing_buttons,
    elements_from_markup,
    link,
    rows,
    search,
)

LONG_MAX = (1 << 63) - 1


def register(gateway, subject, text, kind):
    path = f"/schemas/subjects/{quote(subject, safe='')}/versions"
    gateway.ok("POST", path, {"schema": text, "schemaType": kind})


def test_versions_are_compared_by_field_however_they_were_spelled(console, gateway):
    subject = f"{gateway.topic()}-value"
    fields = [{"name": name, "type": "string"} for name in ("id", "customer", "street", "city")]
    note = {"name": "note", "type": "string", "default": "", "doc": f"{MARKUP} {FOREIGN} {LONG}"}
    limit = {"name": "limit", "type": "long", "default": LONG_MAX}
    for some, indent in ((fields, None), ([*fields, note], 8), ([*fields[1:], note, limit], None)):
        text = json.dumps({"type": "record", "name": "Order", "fields": some}, indent=indent)
        register(gateway, subject, text, "AVRO")
    page = console.open("/schemas")
    search(page, subject)
    expect(rows(page)).to_have_count(1)
    console.check("schemas")
    link(page, subject).click()
    expect(page.locator("ins", has_text=str(LONG_MAX))).to_have_count(1)
    expect(page.locator("del", has_text='"id"')).to_have_count(1)
    expect(page.locator("main")).to_contain_text("BACKWARD")
    console.check("subject")
    page.get_by_label("Show").select_option("Version 2")
    expect(page.locator("ins", has_text=MARKUP)).to_have_count(1)
    expect(page.locator("del")).to_have_count(0)
    expect(elements_from_markup(page)).to_have_count(0)
    page.get_by_label("Compare with").select_option("against version 3")
    expect(page.locator("del", has_text=str(LONG_MAX))).to_have_count(1)


def test_a_reader_compares_versions_of_protobuf(console, gateway):
    subject = f"{gateway.topic()}/{FOREIGN}"
    for more in ("", "  string city = 2;\n"):
        register(
            gateway, subject, f'syntax = "proto3";\nmessage Order {{\n  int64 id = 1;\n{more}}}\n', "PROTOBUF"
        )
    page = console.open(f"/schemas/{quote(subject, safe='')}", token=console.token(*READER))
    expect(page.locator("ins")).to_contain_text("string city = 2;")
    expect(changing_buttons(page)).to_have_count(0)
