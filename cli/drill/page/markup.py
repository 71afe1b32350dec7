"""Builds HTML and SVG elements, in which every string is text."""

from __future__ import annotations

from xml.etree.ElementTree import Element

from allsource.storage.model.printable import printable_lines

Child = Element | str | None


def tag(name: str, classes: str = "", /, *children: Child, **attributes: object) -> Element:
    """An element. `None` children are skipped, and `_` in an attribute's name stands for `-`."""
    element = Element(name, {"class": classes} if classes else {})
    for key, value in attributes.items():
        element.set(key.replace("_", "-"), printable_lines(str(value)))
    for child in children:
        if isinstance(child, Element):
            element.append(child)
        elif child is not None and len(element):
            element[-1].tail = (element[-1].tail or "") + printable_lines(child)
        elif child is not None:
            element.text = (element.text or "") + printable_lines(child)
    return element
