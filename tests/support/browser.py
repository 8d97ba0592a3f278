"""The console in this machine's Chromium. A page may log no error, and may ask no other origin."""

from __future__ import annotations

import base64
import os
import re
import shutil
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, ConsoleMessage, Page, Request, expect, sync_playwright

from tests.support.gateway import Gateway
from tests.support.waiting import WAIT_SECONDS

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
ALONE = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
)
"""Nothing is to be asked of other machines."""
DESKTOP = {"width": 1280, "height": 800}
PHONE = {"width": 390, "height": 844}
MARKUP = "<img src=x onerror=alert(1)><script>alert(2)</script>"

expect.set_options(timeout=1000 * WAIT_SECONDS)


@contextmanager
def chromium() -> Iterator[Browser]:
    assert CHROMIUM is not None, "there is no Chromium on the path"
    with (
        sync_playwright() as tool,
        closing(tool.chromium.launch(executable_path=CHROMIUM, args=ALONE)) as found,
    ):
        yield found


class Console:
    """The pages that one test opens, and what went wrong on them."""

    def __init__(self, browser: Browser, gateway: Gateway, client=None) -> None:
        self._browser = browser
        self._gateway = gateway
        self._client = client
        self._pages: list[Page] = []
        self._errors: list[str] = []
        self._expected: list[str] = []
        self.other_origins: list[str] = []
        """Where pages may go besides their gateway, such as an identity provider."""

    def open(self, path="/", *, token=None, phone=False, dark=False, gateway=None) -> Page:
        """Open an address in a new tab, signed in as the gateway's caller, with `token`, or with "" not."""
        gateway = gateway or self._gateway
        origin = f"http://{gateway.address}"
        page = self._browser.new_page(
            base_url=origin, viewport=PHONE if phone else DESKTOP, color_scheme="dark" if dark else "light"
        )
        self._pages.append(page)
        page.set_default_timeout(1000 * WAIT_SECONDS)

        def on_request(request: Request) -> None:
            if not any(request.url.startswith(f"{each}/") for each in (origin, *self.other_origins)):
                self._errors.append(f"a request to {request.url}")

        def on_console(message: ConsoleMessage) -> None:
            if message.type == "error":  # Chromium also reports each violation of the policy here
                self._errors.append(f"{message.text} at {message.location['url']}")

        page.on("request", on_request)
        page.on("console", on_console)
        page.on("pageerror", lambda error: self._errors.append(error.stack or str(error)))
        page.on("dialog", lambda dialog: (self._errors.append(dialog.message), dialog.dismiss()))
        if token := gateway.token if token is None else token:
            shown = f"Basic {base64.b64encode(f'token:{token}'.encode()).decode()}"
            page.add_init_script(f"sessionStorage.setItem('millpond-authorization', '{shown}')")
        page.goto(f"/#{path}")
        return page

    def token(self, *rules: str) -> str:
        """The token of a new principal with rules such as "read topic:*"."""
        name = f"user-{uuid.uuid4().hex[:8]}"
        for rule in rules:
            self._client.admin.add_rule(name, *rule.split(" ", 1))
        return self._client.admin.create_token(name)

    def expect_refusal(self, status: int | str) -> None:
        """Allow the line that Chromium logs for each answer with this status, or this network error."""
        self._expected.append(f"^Failed to load resource: .*{status}")

    def check(self, name: str) -> None:
        """Assert that the newest page is accessible in light and dark, and fits on a phone. If SHOTS names a
        directory, save pictures of all three there.
        """
        page = self._pages[-1]
        size = page.viewport_size
        expect(page.locator(".spinner")).to_have_count(0)
        # The themes differ only in their colours.
        for theme, options in (
            ("dark", {"runOnly": ["color-contrast", "link-in-text-block"]}),
            ("light", {}),
        ):
            page.emulate_media(color_scheme=theme)
            expect(page.locator("html")).to_have_attribute("data-theme", theme)
            _save(page, f"{name}-{theme}")
            found = Axe().run(page, options={"resultTypes": ["violations"], **options})
            assert found.violations_count == 0, f"{name}, {theme}: {found.generate_report()}"
        page.set_viewport_size(PHONE)
        _save(page, f"{name}-phone")
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], name
        page.set_viewport_size(size)

    def close(self) -> None:
        """Close all pages, and assert that nothing went wrong on them."""
        for page in self._pages:
            page.close()
        unexpected = [each for each in self._errors if not any(re.match(it, each) for it in self._expected)]
        assert not unexpected, "\n".join(unexpected)


def _save(page: Page, name: str) -> None:
    if directory := os.environ.get("SHOTS"):
        page.screenshot(path=Path(directory) / f"{name}.png")
