"""Takes the README's screenshot of ``kvpoll view``. It needs Playwright, and ``chromium``.

python -m builders.screenshot PAGE.html OUT.png
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from playwright.sync_api import sync_playwright

if __name__ == "__main__":
    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1280, "height": 860}, device_scale_factor=1.5)
        page.goto(Path(sys.argv[1]).resolve().as_uri())
        page.wait_for_selector(".row")
        page.screenshot(path=sys.argv[2])
