"""Forms of a page as a browser without JavaScript sends them."""

from __future__ import annotations

from html.parser import HTMLParser


class _Forms(HTMLParser):
    """Collects the fields of each form by its address."""

    def __init__(self) -> None:
        super().__init__()
        self.forms: dict[str, dict[str, str]] = {}
        self._form: dict[str, str] = {}
        self._select = self._area = ""
        self._off = False

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        given = dict(attrs)
        name, value = given.get("name") or "", given.get("value")
        if tag == "form":
            self._form = self.forms.setdefault(given.get("action") or "", {})
        elif tag == "fieldset":
            self._off = self._off or "disabled" in given
        elif (not name and tag != "option") or (
            tag == "input" and given.get("type") in ("checkbox", "radio") and "checked" not in given
        ):
            return
        elif tag == "input" and given.get("type") != "file" and not self._off:
            self._form[name] = "on" if value is None and given.get("type") == "checkbox" else value or ""
        elif tag == "select":
            self._select = name
        elif tag == "option" and self._select and (self._select not in self._form or "selected" in given):
            self._form[self._select] = value if value is not None else "\0"
        elif tag == "textarea" and not self._off:
            self._area, self._form[name] = name, ""

    def handle_endtag(self, tag: str) -> None:
        if tag == "fieldset":
            self._off = False
        elif tag == "select":
            self._select = ""
        elif tag == "textarea":
            self._form[self._area] = self._form.get(self._area, "").removeprefix("\n")
            self._area = ""

    def handle_data(self, data: str) -> None:
        if self._area:
            self._form[self._area] += data
        elif self._select and self._form.get(self._select) == "\0":  # an option without a value is its text
            self._form[self._select] = data


def form_of(page: str, address: str) -> dict[str, str]:
    """The fields of the form that is sent to this address, as they are filled in."""
    parser = _Forms()
    parser.feed(page)
    return parser.forms[address]
