"""The settings of a cluster: one YAML file that all its nodes share.

* `schema`: every setting with its meaning, unit and default.
* `backends`: the capabilities of each storage backend.
* `values`: the kinds of value (sizes, durations, ...) and their syntax.
* `addresses`: hosts and addresses as text.
* `connection_string`: the syntax of PostgreSQL connection strings.
* `listening`: where a node listens, what that exposes, and which node belongs to a machine.
* `machines`: the nodes of an entry with `processes`, and their shares of the machine.
* `rules`: constraints between settings.
* `text_file`: reads a small text file in UTF-8 or UTF-16, up to a size limit.
* `placeholders`: recognizes an unexpanded `${NAME}`.
* `document`: a YAML parser that keeps line numbers. `yaml_loader`: its handling of tabs.
* `fields`: the schema as a list, and the effective settings as YAML.
* `compared`: the settings that should be the same on every node.
* `load`: builds `Settings` from the file, the environment and overrides, or raises `ConfigFault`.
* `durability`: describes what an acknowledgement guarantees.
* `file_permissions`: warnings about readable secrets.
* `admin_key`: signs and verifies administrative HTTP requests.
* `version`: this version, and the oldest release that it works with. Every package may use it.
* `*.yaml`: example clusters of one to eight nodes.

The reference is `docs/reference/configuration.md`. Settings are frozen and a process reads them once, so
nothing that a running node decides or learns belongs here.

One file describes the whole cluster, so that nodes cannot disagree on members or partitions. Each field's
kind is part of its type (`Annotated`), which keeps meaning, range and syntax in one place. A validation
library would add a dependency and could not report the YAML line of an error.
"""
