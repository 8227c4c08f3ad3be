"""The web UI's editor keeps every byte in Firefox, too."""

import shutil

import pytest
from selenium.common.exceptions import StaleElementReferenceException
from selenium.webdriver import Firefox, FirefoxOptions, FirefoxService, Keys
from selenium.webdriver.common.by import By
from selenium.webdriver.support.wait import WebDriverWait

from clients.support import url
from clients.ui_browser import TIMEOUT_MS
from programs.outside import program
from prove.logs import REJECTED_CALL_LOGS

from .ui_support import EDITS, Team

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]


class Page:
    def __init__(self, driver, team):
        self.driver, self.team = driver, team

    def when(self, path, action=lambda element: None):
        """Waits for an element, and acts on it."""

        def act(driver):
            action(driver.find_element(By.XPATH, path))
            return True

        wait = WebDriverWait(self.driver, TIMEOUT_MS / 1000, 0.05, [StaleElementReferenceException])
        wait.until(act, f"no element at {path}")

    def open(self, key):
        self.driver.get(url(self.team.server, f"/ui/#/keys/{key}"))

    def click(self, *names):
        for name in names:
            self.when(f"//button[starts-with(., '{name}')]", lambda it: it.click())

    def confirm(self, name):
        self.when(f"//*[contains(@class, 'editor')]//button[. = '{name}']", lambda it: it.click())
        self.when("//button[. = 'Edit']")


@pytest.fixture(scope="module")
def page(module_harness):
    team, options = Team(module_harness), FirefoxOptions()
    options.binary_location = shutil.which("firefox-esr")
    options.add_argument("-headless")
    options.set_preference("network.proxy.type", 0)
    with Firefox(options, FirefoxService(str(program("geckodriver")))) as driver:
        page = Page(driver, team)
        page.open("config/none")
        page.when("//input[@name='token']", lambda it: it.send_keys(team.tokens["alice"], Keys.ENTER))
        page.when("//button[. = 'Create']")
        yield page


@pytest.mark.parametrize("number", range(len(EDITS)))
def test_edit_keeps_the_other_bytes(page, number):
    (before, typed, after), key, team = EDITS[number], f"config/bytes-{number}", page.team
    team.put(key, before)
    page.open(key)
    page.when(f"//h1[. = '{key}']")
    page.click("Edit", "Review changes")
    page.when("//h2[. = 'Nothing to save']")
    page.click("Cancel", "Edit")
    page.when("//textarea", lambda it: it.send_keys(Keys.CONTROL, "a"))
    page.when("//textarea", lambda it: it.send_keys(Keys.BACKSPACE, typed))
    page.click("Review changes")
    page.confirm("Save")
    assert team.value(key) == after
    # Compaction leaves only the cluster's versions, which the page decodes itself.
    team.call("POST", "/v3/kv/compaction", {"revision": team.put("other", "")})
    page.driver.refresh()
    page.click("Roll back")
    page.confirm("Roll back")
    assert team.value(key) == before


@pytest.mark.parametrize("data", [bytes(range(256)) * 40, "\ufeffa\r\nb\rc\n".encode()], ids=["binary", "text"])
def test_file_is_saved_as_it_is(page, tmp_path, data):
    key = f"config/file-{len(data)}"
    (tmp_path / "value").write_bytes(data)
    page.open(key)
    page.click("Create")
    page.when("//input[@type='file']", lambda it: it.send_keys(str(tmp_path / "value")))
    WebDriverWait(page.driver, TIMEOUT_MS / 1000).until(
        lambda driver: driver.find_element(By.TAG_NAME, "textarea").get_property("value")
    )
    page.click("Review changes")
    page.confirm("Save")
    assert page.team.value(key) == data
