"""Generated text in a Markdown page: it stands between two comments that name it."""


def markers(name: str) -> tuple[str, str]:
    return f"<!-- begin: {name} -->", f"<!-- end: {name} -->"


def has_block(page: str, name: str) -> bool:
    begin, end = markers(name)
    return end in page.partition(begin)[2]


def _split(page: str, name: str) -> tuple[str, str, str]:
    begin, end = markers(name)
    if not has_block(page, name):
        raise ValueError(f"add the lines {begin} and {end} where the results belong")
    before, _, rest = page.partition(begin)
    text, _, after = rest.partition(end)
    return before + begin, text, end + after


def block(page: str, name: str) -> str:
    """The text between the markers. Raises `ValueError` if they are not there."""
    return _split(page, name)[1].strip()


def replace_block(page: str, name: str, text: str) -> str:
    """The page with `text` between the markers. Raises `ValueError` if they are not there."""
    before, _, after = _split(page, name)
    return f"{before}\n\n{text}\n\n{after}"
