"""Generate the pages in docs/reference/python/ from the signatures and docstrings of the public names.

Run it after changing one of them: `.venv/bin/python scripts/generators/python_reference.py`.

The pages are plain Markdown, so that they can be read in the repository without a build. `PAGES` assigns
each exported name to a page, and `INTERNAL` lists the members that only the library itself calls.
"""

import ast
import functools
import inspect
import itertools
import re
import sys
import textwrap
import types
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, Literal, NamedTuple

import allsource

FOLDER = Path(__file__).resolve().parents[2] / "docs" / "reference" / "python"
WIDTH = 100
MODULES = (
    "allsource",
    "allsource.typed",
    "allsource.outbox",
    "allsource.worker",
    "allsource.django",
    "allsource.testing",
    "allsource.testing.node",
    "allsource.testing.store",
    "allsource.testing.working",
    "allsource.telemetry",
)


class Page(NamedTuple):
    title: str
    introduction: str
    names: str
    """Separated by white space, in the order of the page."""


PAGES = {
    "client": Page(
        "client",
        "Import these names from `allsource`. The guides show how to [append](../../guides/appending.md), "
        "[read](../../guides/reading.md) and [delete](../../guides/deleting.md), and how to use "
        "[threads and forks](../../guides/threads-and-processes.md).",
        "Client BlockingClient context ContextMiddleware tls_context",
    ),
    "events": Page(
        "events and results",
        "Import these names from `allsource`. The constants `JSON` (0) and `BINARY` (1) are the values of "
        "`encoding`. See also [bulk appends and scans](../../guides/bulk.md), "
        "[tags and marks](../../guides/tags-and-marks.md) and [retention](../../operating/retention.md).",
        """NewEvent Event EventBatch StoredBatch StreamAppend AppendResult AppendedStream StreamEvents
        PartitionEvents TagEvents StreamInfo PartitionStats StoredPart Mark MarkState Match Condition Timer
        PendingTimer LabelErasure ErasureReceipt DataCopy RetentionPolicy""",
    ),
    "subscriptions": Page(
        "subscriptions and consumer groups",
        "Import these names from `allsource`. The guides explain "
        "[subscriptions](../../guides/subscriptions.md) and "
        "[consumer groups](../../guides/consumer-groups.md). `run_worker` and `running` are in "
        "`allsource.worker`.",
        """Subscription Batch Notice Consumer Context Backoff Park RetryAfter handler_time_left_s
        SqliteTable PostgresTable PsycopgTable SqlAlchemyTable run_worker running Workers BlockingWorkers
        Schedule ConsumerGroup
        GroupState GroupPartition GroupFailure GroupRetry GroupFilter ParkedEvent DiscardedEvent Gap
        StreamStanding UnavailablePartition""",
    ),
    "repository": Page(
        "repository",
        "Import these names from `allsource`. [Repositories](../../guides/embedded.md) is the guide, and "
        "lists the [addresses](../../guides/embedded.md#addresses).",
        """open_repository EventStreamRepository BlockingRepository ClusterRepository EventStream
        ScavengeResult""",
    ),
    "typed": Page(
        "typed events",
        "Import these names from `allsource.typed`. [Typed events](../../guides/typed-events.md) is the "
        "guide.",
        """EventTypes Typed Recorded TypedSubscription TypedBatch Aggregate BlockingAggregate Snapshots
        BlockingTyped Loaded Decision Codec version_of_etag KeyReused UnreadableEvent ErasedEvent""",
    ),
    "outbox": Page(
        "outbox",
        "Import these names from `allsource.outbox`. [The outbox](../../guides/outbox.md) is the guide.",
        "Outbox OutboxAppend Relay HeldRows HeldRow add_tables include_name",
    ),
    "django": Page(
        "Django",
        "Import these names from `allsource.django`, which needs the "
        "[`django` extra](../../install.md#extras) and an entry in `INSTALLED_APPS`. "
        "`manage.py migrate` creates the tables of the "
        "[outbox](../../guides/outbox.md) and of [read models](../../guides/read-models.md). The setting "
        "`ALLSOURCE` is a dict with the arguments of [`Client`](client.md) and [`Outbox`](outbox.md) in "
        "capitals, of which `ADDRESSES` is required, and for a cluster also `SECRET`. "
        "`FOR_TESTS` says that [tests](../../guides/django.md#test) may use that store. "
        "The management commands "
        "`allsource_worker`, `allsource_relay` and `allsource_outbox` work like these "
        "[commands](../cli.md), but take the cluster and the database (`--database ALIAS`) from the "
        "settings.",
        "append get_client new_client database_url DjangoTable working",
    ),
    "testing": Page(
        "testing",
        "The pytest plugin `allsource.testing` provides the fixtures. Import `MemoryStore` from "
        "`allsource.testing.store`, and `MemoryNode` from `allsource.testing.node`. "
        "[Test your application](../../guides/testing.md) is the guide.",
        """allsource_store allsource_node allsource_client MemoryStore MemoryNode Application
        BlockingApplication""",
    ),
    "telemetry": Page(
        "tracing",
        "Import these names from `allsource.telemetry`, which needs the "
        "[`otel` extra](../../install.md#extras). [Tracing](../../guides/tracing.md) is the guide.",
        "instrument trace_context handling",
    ),
}

_TABLE = "claim position begin lineage set_lineage rows put_row probe_database generation rebuild"
INTERNAL = {
    "Application": "__init__",
    "Workers": "__init__",
    "BlockingWorkers": "__init__",
    "Batch": "passing_over",
    "BlockingApplication": "__init__ settle advance",
    "Codec": "__init__",
    "Consumer": "__init__",
    "Schedule": "__init__",
    "ConsumerGroup": "__init__",
    "DjangoTable": _TABLE,
    "ErasedEvent": "__init__",
    "EventStream": "reconstruct committed saved",
    "EventStreamRepository": "__init__",
    "GroupFilter": "covers matches_type",
    "PostgresTable": _TABLE,
    "PsycopgTable": _TABLE,
    "SqlAlchemyTable": _TABLE,
    "SqliteTable": _TABLE,
    "StoredBatch": "__init__",
    "StreamInfo": "beginning_at",
    "Subscription": "__init__ pause resume firsts_of hand_out_batch history_of passed next_unless_closed "
    "next_unpassed next_span next_delivery next_joined_span passed_event passed_events passed_all "
    "hand_out take_back next_for_loop on_waiting separates_deleted counts_all_deleted trusts_cursor "
    "held_bytes_max unfinished each_event",
    "TypedSubscription": "__init__",
    "UnreadableEvent": "__init__",
}
"""Members without a leading underscore that are not for applications. `__init__` stands for a class that
only the library instantiates."""

MIRRORS = ("BlockingClient", "BlockingRepository")
"""Classes that repeat the methods of another class without `await`. The pages do not list them again."""

COUNTERPARTS = {
    "BlockingAggregate": "Aggregate",
    "BlockingTyped": "Typed",
    "EventStreamRepository": "Client",
}
"""For a class, another one with calls of the same names. A link replaces a signature that would repeat the
other's, and the whole entry if the defaults and the result are the same too."""

INSTANTIATED = ("Backoff", "Decision", "Mark", "RetentionPolicy", "StreamAppend", "Timer")
"""The records that applications create, for which the defaults of the fields matter."""

WITHOUT_SIGNATURE = ("allsource_client", "allsource_node", "connect")
"""Functions whose signatures are left out. A test never calls a fixture, and `connect` repeats `Client`."""

AMBIGUOUS = ("append", "working")
"""Functions of `allsource.django`. On any other page, these words mean a method, and get no link."""

PAGE_OF = {name: stem for stem, page in PAGES.items() for name in page.names.split()}


def lookup(name: str) -> Any:
    """The public object with this name."""
    return next(getattr(module, name) for module in map(import_module, MODULES) if hasattr(module, name))


# -- signatures


def type_text(value: Any, variables: Mapping[Any, str]) -> str:
    """A type as it would be written in a program, with the given texts for its type variables. Unlike
    `repr`, it is the same in every Python version."""
    origin, arguments = typing.get_origin(value), typing.get_args(value)
    if isinstance(alias := origin or value, typing.TypeAliasType):
        inner = zip(alias.__type_params__, [type_text(each, variables) for each in arguments], strict=False)
        return type_text(alias.__value__, dict(inner) if origin else variables)
    if origin is Literal:
        return f"Literal[{', '.join(map(value_text, arguments))}]"
    if origin is typing.Annotated:
        return type_text(arguments[0], variables)
    texts = [type_text(each, variables) for each in (value if isinstance(value, list) else arguments)]
    if origin in (typing.Union, types.UnionType):
        return " | ".join(texts)
    if origin is not None:
        return f"{origin.__name__}[{', '.join(texts)}]"
    if isinstance(value, list):
        return f"[{', '.join(texts)}]"
    if isinstance(value, typing.ForwardRef):
        return value.__forward_arg__
    names = {types.NoneType: "None", ...: "...", **variables}
    return names.get(value) or getattr(value, "__name__", str(value))


def value_text(value: Any) -> str:
    return repr(value).replace("'", '"')


class AliasExpander(ast.NodeTransformer):
    """Replaces each type alias of a module with its definition."""

    def __init__(self, module: str) -> None:
        self._globals = vars(sys.modules[module])

    def visit_Name(self, node: ast.Name) -> ast.AST:
        alias = self._alias(node)
        return node if alias is None else ast.parse(type_text(alias, {}), mode="eval").body

    def visit_Subscript(self, node: ast.Subscript) -> ast.AST:
        if (alias := self._alias(node.value)) is None:
            return self.generic_visit(node)
        arguments = node.slice.elts if isinstance(node.slice, ast.Tuple) else [node.slice]
        texts = [ast.unparse(self.visit(argument)) for argument in arguments]
        variables = dict(zip(alias.__parameters__, texts, strict=True))
        return ast.parse(type_text(alias, variables), mode="eval").body

    def _alias(self, node: ast.expr) -> Any:
        value = self._globals.get(node.id) if isinstance(node, ast.Name) else None
        return value if isinstance(value, typing.TypeAliasType) or typing.get_origin(value) else None


class UnionFlattener(ast.NodeTransformer):
    """Writes each union without parentheses and without repeated members."""

    def visit_BinOp(self, node: ast.BinOp) -> ast.AST:
        return ast.Name(" | ".join(dict.fromkeys(self._members(node))))

    def _members(self, node: ast.AST) -> list[str]:
        if isinstance(node, ast.BinOp):
            return [*self._members(node.left), *self._members(node.right)]
        return [ast.unparse(self.visit(node))]


def expanded(annotation: str, module: str) -> str:
    """An annotation with its type aliases written out, because applications cannot import them."""
    tree = AliasExpander(module).visit(ast.parse(annotation.replace("allsource.client.", "")))
    return ast.unparse(UnionFlattener().visit(tree)).replace("'", '"')


def parameter_texts(function: Callable[..., Any]) -> Iterator[str]:
    has_star = False
    for parameter in inspect.signature(function, annotation_format=Format.STRING).parameters.values():
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not has_star:
            yield "*"
        has_star = parameter.kind in (parameter.KEYWORD_ONLY, parameter.VAR_POSITIONAL)
        text = str(parameter.replace(annotation=parameter.empty, default=parameter.empty))
        if parameter.annotation is not parameter.empty:
            text += f": {expanded(parameter.annotation, function.__module__)}"
        if parameter.default is not parameter.empty:
            text += f" = {value_text(parameter.default)}"
        yield text


def signature(opening: str, function: Callable[..., Any], closing: str = "") -> str:
    """A code block with the function's parameters, on one line if they fit."""
    parameters = list(parameter_texts(function))
    text = f"{opening}({', '.join(parameters)}){closing}"
    if len(text) > WIDTH:
        text = "".join(
            [f"{opening}(\n", *(f"    {parameter},\n" for parameter in parameters), ")", closing]
        )
    return f"```py\n{text}\n```"


def returned(function: Callable[..., Any]) -> str:
    text = expanded(get_annotations(function, format=Format.STRING)["return"], function.__module__)
    if inspect.isgeneratorfunction(inspect.unwrap(function)) and not inspect.isgeneratorfunction(function):
        return re.sub(r"^Iterator", "ContextManager", text)  # @contextmanager keeps the annotation
    return text


# -- docstrings


def anchor(name: str) -> str:
    return name.replace(".", "").lower()


def linked(text: str, owner: str) -> str:
    """The text with a link from the first mention of each other public name, or of its method."""
    seen: set[str] = set()

    def link(match: re.Match[str]) -> str:
        name, member = match.groups()
        if name not in PAGE_OF or name == owner or (name in AMBIGUOUS and PAGE_OF[name] != PAGE_OF[owner]):
            return match[0]
        target = f"{name}.{member}" if member in methods(name) else name
        if target in seen:
            return match[0]
        seen.add(target)
        page = "" if PAGE_OF[name] == PAGE_OF[owner] else f"{PAGE_OF[name]}.md"
        return f"[{match[0]}]({page}#{anchor(target)})"

    return re.sub(r"(?<!`)`(\w+)(?:\.(\w+))?`(?!`)", link, text)


def markdown(docstring: str | None, owner: str) -> str:
    """A docstring as Markdown. An indented block after `::` is a Python example."""
    text = inspect.cleandoc(docstring or "") + "\n"
    # An example that is all the text after the first line has lost its indentation.
    parts = re.split(r"::\n\n((?:(?: {4}.*)?\n)+|(?s:.+))", text)
    parts[::2] = [linked(prose, owner) for prose in parts[::2]]
    parts[1::2] = [f":\n\n```python\n{textwrap.dedent(code).strip()}\n```\n\n" for code in parts[1::2]]
    return "".join(parts).strip()


# -- classes


class Attribute(NamedTuple):
    name: str
    type: str
    docstring: str


@functools.cache
def syntax_tree(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))


def declared_attributes(cls: type) -> Iterator[Attribute]:
    """The fields in the class's body, and the attributes that its `__init__` gives a docstring.

    They are read from the source, because Python discards the docstring of an attribute.
    """
    nodes = syntax_tree(cls.__module__).body
    (body,) = (node.body for node in nodes if isinstance(node, ast.ClassDef) and node.name == cls.__name__)
    init = [node.body for node in body if isinstance(node, ast.FunctionDef) and node.name == "__init__"]
    for statement, following in itertools.pairwise([*body, None, *itertools.chain(*init), None]):
        match following:
            case ast.Expr(ast.Constant(str(text))):
                docstring = text
            case _:
                docstring = ""
        match statement:
            case ast.AnnAssign(ast.Name(name), annotation):
                type_ = ast.unparse(annotation)
            case ast.AnnAssign(ast.Attribute(attr=name), annotation) if docstring:
                type_ = ast.unparse(annotation)
            case ast.Assign([ast.Attribute(attr=name)], value) if docstring:
                type_ = type(value.value).__name__ if isinstance(value, ast.Constant) else ""
            case _:
                continue
        yield Attribute(name, expanded(type_, cls.__module__), docstring)


def members(name: str) -> dict[str, Attribute | Callable[..., Any]]:
    """The documented attributes and methods of a class, without those of a base that has its own entry."""
    cls = lookup(name)
    exported = {*PAGE_OF, *allsource.__all__} - {name}
    bases = itertools.takewhile(lambda base: base.__name__ not in exported, cls.__mro__)
    by_name: dict[str, Attribute | Callable[..., Any]] = {}
    for base in reversed([base for base in bases if base.__module__.startswith("allsource")]):
        by_name |= {attribute.name: attribute for attribute in declared_attributes(base)}
        for key, value in vars(base).items():
            if isinstance(value, property | functools.cached_property):
                getter: Any = value.fget if isinstance(value, property) else value.func
                by_name[key] = Attribute(key, returned(getter), getter.__doc__ or "")
            elif inspect.isfunction(value) or isinstance(value, classmethod | staticmethod):
                by_name[key] = getattr(cls, key)
    if cls is allsource.Client:  # how to connect comes before the calls that it inherits
        by_name = {key: by_name[key] for base in cls.__mro__ for key in vars(base) if key in by_name}
    hidden = INTERNAL.get(name, "").split()
    return {key: value for key, value in by_name.items() if not key.startswith("_") and key not in hidden}


@functools.cache
def methods(name: str) -> dict[str, Callable[..., Any]]:
    """The methods that have an entry under this name."""
    if not inspect.isclass(lookup(name)) or name in MIRRORS:
        return {}
    return {key: member for key, member in members(name).items() if not isinstance(member, Attribute)}


def constructor(name: str) -> Callable[..., Any] | None:
    """The class's handwritten constructor. That of a named tuple or a dataclass only repeats its fields."""
    cls = lookup(name)
    if "__init__" not in INTERNAL.get(name, ""):
        for function in (cls.__init__, cls.__new__):
            if inspect.isfunction(function) and function.__code__.co_filename.endswith(".py"):
                return function
    return None


def attribute_list(attributes: list[Attribute], owner: str) -> str:
    defaults = field_defaults(lookup(owner))
    items = []
    for name, type_, docstring in attributes:
        declaration = f"{name}: {type_}" if type_ else name
        if name in defaults:
            declaration += f" = {value_text(defaults[name])}"
        description = linked(" ".join(docstring.split()), owner)
        items.append(f"- `{declaration}`: {description}".removesuffix(": "))
    return "Attributes:\n\n" + "\n".join(items)


def field_defaults(cls: type) -> dict[str, Any]:
    if cls.__name__ not in INSTANTIATED:
        return {}
    parameters = inspect.signature(cls).parameters.values()
    return {field.name: field.default for field in parameters if field.default is not field.empty}


# -- pages


def changed_defaults(function: Callable[..., Any], other: Callable[..., Any]) -> list[str] | None:
    """The defaults in which a function's parameters differ from another's. None if they differ in more."""
    own, others = ([text.partition(" = ") for text in parameter_texts(each)] for each in (function, other))
    if not own or [text for text, _, _ in own] != [text for text, _, _ in others]:
        return None
    pairs = zip(own, others, strict=True)
    return [f"`{one[0].partition(':')[0]}={one[2]}`" for one, another in pairs if one != another]


def comparison(name: str, function: Callable[..., Any], owner: str) -> str:
    """A sentence to replace a method's signature, if its counterpart has the same parameters."""
    other = methods(COUNTERPARTS[owner]).get(name) if owner in COUNTERPARTS else None
    if other is None or (defaults := changed_defaults(function, other)) is None:
        return ""
    text = f"Takes the arguments of `{COUNTERPARTS[owner]}.{name}`"
    if defaults:
        text += f", with {' and '.join(defaults)} by default"
    if returned(function) != returned(other):
        text += f", and returns `{returned(function)}`"
    return f"{text}."


def function_entry(name: str, function: Callable[..., Any], owner: str) -> Iterator[str]:
    docstring = inspect.getdoc(function) or ""
    if sentence := comparison(name, function, owner):
        yield markdown(f"{docstring}\n\n{sentence}", owner)
        return
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    opening = f"{'async ' * is_async}def {name}"
    binding = inspect.getattr_static(lookup(owner), name, None)
    if isinstance(binding, classmethod | staticmethod):
        opening = f"@{type(binding).__name__}\n{opening}"
    if name not in WITHOUT_SIGNATURE:
        yield signature(opening, function, f" -> {returned(function)}")
    yield markdown(docstring, owner)


def class_entry(name: str) -> Iterator[str]:
    cls, create = lookup(name), constructor(name)
    if cls.__name__ != name:
        yield linked(f"Another name for `{cls.__name__}`, which is the one to use.", name)
        return
    if create is not None and name != "BlockingClient":  # its docstring refers to `Client`
        yield signature(f"class {name}", create)
    if cls.__base__.__name__ in PAGE_OF:
        yield linked(f"A subclass of `{cls.__base__.__name__}`.", name)
    yield markdown(cls.__doc__, name)
    if create is not None:
        yield markdown(create.__doc__, name)
    if name in MIRRORS:
        return
    documented = members(name)
    if attributes := [member for member in documented.values() if isinstance(member, Attribute)]:
        yield attribute_list(attributes, name)
    other = COUNTERPARTS.get(name)
    same = [key for key, one in methods(name).items() if comparison(key, one, name).endswith(f".{key}`.")]
    if same:
        yield linked(f"It also has these calls: {', '.join(f'`{other}.{key}`' for key in same)}.", name)
    for key, member in methods(name).items():
        if key not in same:
            yield f"### `{name}.{key}`"
            yield from function_entry(key, member, name)


def render(page: Page) -> str:
    blocks = [
        f"# Python API: {page.title}",
        "<!-- Generated by scripts/generators/python_reference.py. Edit the docstrings, not this file. -->",
        "<!-- fmt:off -->",  # ruff would reformat the examples, and the page would then be stale
        page.introduction,
    ]
    for name in page.names.split():
        value = lookup(name)
        blocks.append(f"## `{name}`")
        blocks += class_entry(name) if inspect.isclass(value) else function_entry(name, value, name)
    return "\n\n".join(filter(None, blocks)) + "\n"


def reference() -> dict[Path, str]:
    return {FOLDER / f"{stem}.md": render(page) for stem, page in PAGES.items()}


if __name__ == "__main__":
    for path, text in reference().items():
        path.write_text(text)
