"""The text of a config file with given nodes."""

import json


def file_of(*nodes, **top):
    listed = [
        {"id": f"n{i}", "host": "db", "port": 7100 + i, "http_port": 8100 + i, **node}
        for i, node in enumerate(nodes, 1)
    ]
    return json.dumps({"cluster_name": "c", "secret": "correct horse", **top, "nodes": listed})
