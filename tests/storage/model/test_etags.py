"""An `ETag` counts by its version, whatever a proxy has added to it."""

import pytest

from allsource import InvalidRequest
from allsource.typed import version_of_etag


@pytest.mark.parametrize(
    "etag",
    [
        '"5"',
        'W/"5"',
        "5",
        '"5-gzip"',
        'W/"5-br"',
        '"5--gzip"',
        '"5;gzip"',
        '"5"-gzip',
        '"5-gzip-zstd", "5"',
    ],
)
def test_a_changed_tag_has_its_version(etag):
    assert version_of_etag(etag) == 5


@pytest.mark.parametrize(
    "etag", ["", "*", None, '"5', '"-5"', '"5.1"', '"5-1a2b"', '"a5"', '"5", "6"', "9" * 19]
)
def test_any_other_value_is_rejected(etag):
    with pytest.raises(InvalidRequest):
        version_of_etag(etag)
