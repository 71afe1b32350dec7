"""What a command reads if its user selects all streams, and may read only some."""

from allsource.cli.output import note
from allsource.client import AccessDenied, Client
from allsource.cluster.protocol.listing import granted_in
from allsource.storage.model.stream_names.namespaces import own_prefixes
from allsource.storage.model.stream_names.prefixes import PREFIXES_MAX, Prefix, prefix_of
from allsource.storage.model.stream_names.snapshots import USUAL


async def readable_prefix(client: Client) -> Prefix:
    """Empty if the user may read all streams. Otherwise the granted prefixes, which a note names. Raises
    `AccessDenied` if one read cannot select them."""
    try:
        await client.list_streams(partition=0, limit=1, consistency="local", complete=True)
    except AccessDenied as error:
        prefixes = [name for name, is_prefix in granted_in(error) if is_prefix]
        own = own_prefixes(prefixes)
        extent = "" if own == prefixes else ", with their tags, schedules and snapshots"
        if len(prefixes) > PREFIXES_MAX:
            prefixes = [each for each in prefixes if each in own or not each.startswith(USUAL)]
            extent = ", with their tags and schedules, but without their snapshots"
        if not 0 < len(prefixes) <= PREFIXES_MAX:
            raise
        note(f"allsource: reading only the prefixes granted to you: {', '.join(map(repr, own))}{extent}")
        return prefix_of(prefixes)
    return ""
