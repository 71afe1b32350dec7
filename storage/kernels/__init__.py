"""The loops that touch every event, in C where that was built, and otherwise in Python.

    twins.py    each function in Python; it is the reference
    json.c      the validation of JSON text
    chunks.c    packing, checking and decoding the events of a chunk or a page
    records.c   verifying and decoding a log record
    rows.c      the index rows of a log record
    sums.c      the sum of the hashes of index rows
    slices.c    a page's slices of a log record
    tuples.h    building named tuples
    spans.h     reading msgpack within bounds
    module.c    the extension module `_native`, for the stable ABI

The C code handles only valid, ordinary input. For anything else it calls the twin, so both raise the same
errors. `ALLSOURCE_KERNELS=python` selects the twins.
"""

from __future__ import annotations

import os
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

from allsource.storage.kernels import twins

VARIABLE = "ALLSOURCE_KERNELS"


def _selected() -> tuple[ModuleType, str]:
    """The module whose functions run, and a description of it."""
    if os.environ.get(VARIABLE, "").strip().lower() == "python":
        return twins, f"Python, because {VARIABLE} is set"
    try:
        native = import_module(f"{__name__}._native")
    except ModuleNotFoundError:
        return twins, "Python, because allsource was installed without a C compiler or Python's headers"
    except ImportError as error:
        return twins, f"Python, because the C extension does not load ({error})"
    if native.INTERFACE != twins.INTERFACE:
        return twins, "Python, because the C extension is outdated; install allsource again"
    return native, f"C ({native.INSTRUCTIONS})"


_module, DESCRIPTION = _selected()
IS_NATIVE = _module is not twins

if TYPE_CHECKING:
    from allsource.storage.kernels.twins import all_distinct as all_distinct
    from allsource.storage.kernels.twins import all_json as all_json
    from allsource.storage.kernels.twins import are_plain as are_plain
    from allsource.storage.kernels.twins import check_slices as check_slices
    from allsource.storage.kernels.twins import decode_record as decode_record
    from allsource.storage.kernels.twins import decode_slices as decode_slices
    from allsource.storage.kernels.twins import derive_ids as derive_ids
    from allsource.storage.kernels.twins import derive_rows as derive_rows
    from allsource.storage.kernels.twins import distinct_strings as distinct_strings
    from allsource.storage.kernels.twins import events_of as events_of
    from allsource.storage.kernels.twins import is_json as is_json
    from allsource.storage.kernels.twins import pack_columns as pack_columns
    from allsource.storage.kernels.twins import page_events as page_events
    from allsource.storage.kernels.twins import scan_records as scan_records
    from allsource.storage.kernels.twins import slice_events as slice_events
    from allsource.storage.kernels.twins import slice_fields as slice_fields
    from allsource.storage.kernels.twins import sum_rows as sum_rows
    from allsource.storage.kernels.twins import summarize as summarize
else:
    all_distinct, all_json, events_of = _module.all_distinct, _module.all_json, _module.events_of
    is_json, pack_columns, summarize = _module.is_json, _module.pack_columns, _module.summarize
    derive_ids, distinct_strings = _module.derive_ids, _module.distinct_strings
    derive_rows, scan_records = _module.derive_rows, _module.scan_records
    slice_events, slice_fields = _module.slice_events, _module.slice_fields
    are_plain, decode_record, page_events = _module.are_plain, _module.decode_record, _module.page_events
    check_slices, decode_slices = _module.check_slices, _module.decode_slices
    sum_rows = _module.sum_rows
