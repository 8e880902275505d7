"""The manual page of the templates is up to date."""

from tools import template_page


def test_the_page_is_what_the_catalog_says() -> None:
    assert template_page.PAGE.read_text() == template_page.page(), (
        "outdated: run python -m tools.template_page"
    )
