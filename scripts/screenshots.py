"""Retake the screenshots in docs/images from the running admin demo.

Start `make demo-admin`, and leave it running until its graphs have enough points. Then run
`make screenshots`. Tracebacks show the path of the clone in which the demo runs. Chromium and
pngquant must be installed.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

IMAGES = Path(__file__).resolve().parent.parent / "docs" / "images"
BROWSERS = ("chromium", "chromium-browser", "google-chrome")
# With the README's width, the text keeps its size. The dashboard's two columns need more.
README_WIDTH = 940
WIDE = 1100
MARGIN = 12


def main() -> None:
    """Log in to the demo and save each screenshot."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help="the demo's port (default: 8000)")
    site = f"http://127.0.0.1:{parser.parse_args().port}"
    program = next(filter(None, map(shutil.which, BROWSERS)), None)
    pngquant = shutil.which("pngquant")
    if not (program and pngquant):
        parser.error("this script needs Chromium and pngquant: apt-get install chromium pngquant")
    with sync_playwright() as playwright:
        # Chromium's sandbox doesn't work as root.
        options = ["--disable-lcd-text", *(["--no-sandbox"] if os.getuid() == 0 else [])]
        page = playwright.chromium.launch(executable_path=program, args=options).new_page()
        page.goto(site)
        page.get_by_label("Username").fill("admin")
        page.get_by_label("Password").fill("admin")
        page.get_by_role("button", name="Log in").click()
        page.locator("#toggle-nav-sidebar").click()
        _save_pages(page, f"{site}/admin/groupqueue/groupqueue/")
    # A palette makes the files about a third of the size.
    command = [pngquant, "--force", "--nofs", "--strip", "--ext=.png", *IMAGES.glob("admin-*.png")]
    subprocess.run(command, check=True)


def _save_pages(page: Page, admin: str) -> None:
    page.goto(f"{admin}?queue=default")
    _save(page, "dashboard", WIDE)
    page.goto(f"{admin}group/?group=order-4747")
    _save(page, "group", README_WIDTH, last="#steps")
    page.goto(f"{admin}errors/")
    _save(page, "errors", WIDE)
    page.goto(f"{admin}find/?text=4750")
    _save(page, "search", WIDE)
    page.get_by_role("link", name="send_confirmation(4750").first.click()
    _save(page, "run", README_WIDTH)


def _save(page: Page, name: str, width: int, *, last: str = "#content") -> None:
    """Save the page's content, from its title down to the element `last`."""
    page.wait_for_load_state()
    page.set_viewport_size({"width": width, "height": 600})
    page.mouse.move(0, 0)
    title, end = page.locator("#content h1").bounding_box(), page.locator(last).bounding_box()
    if not (title and end):
        raise SystemExit(f"{page.url} has no title or no {last}")
    top = title["y"] - MARGIN
    page.screenshot(
        path=IMAGES / f"admin-{name}.png",
        full_page=True,
        clip={
            "x": title["x"] - MARGIN,
            "y": top,
            "width": title["width"] + 2 * MARGIN,
            "height": end["y"] + end["height"] + MARGIN - top,
        },
    )


if __name__ == "__main__":
    main()
