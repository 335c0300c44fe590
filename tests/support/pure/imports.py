"""The modules of lowsuper, and what each imports."""

from __future__ import annotations

import ast
import functools
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3] / "lowsuper"
EXTENSIONS = {"_native"}  # built from csrc/


def module_of(path):
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if len(parts) > 1 and parts[-1] == "__init__" else parts)


MODULES = {module_of(path): path for path in sorted(ROOT.rglob("*.py"))}


class Imports(ast.NodeVisitor):
    """The imports of a module: top-level, function-level, and for type checking only."""

    def __init__(self, used):
        self.used = used
        self.found = {"now": set(), "called": set(), "types": set()}
        self.when = "now"

    def generic_visit(self, node):
        if not isinstance(node, ast.expr | ast.Assign | ast.Expr | ast.Return):  # for speed
            super().generic_visit(node)

    def visit_If(self, node):
        if isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING":
            self._visit_as("types", node.body)
            self._visit_as(self.when, node.orelse)
        else:
            self.generic_visit(node)

    def visit_FunctionDef(self, node):
        self._visit_as("called" if self.when == "now" else self.when, node.body)

    def visit_Import(self, node):
        for alias in node.names:
            self.found[self._classify(node, alias)].add(alias.name)

    def visit_ImportFrom(self, node):
        assert node.level == 0, "imports are absolute"
        for alias in node.names:
            self.found[self._classify(node, alias)].add(f"{node.module}.{alias.name}")

    def _classify(self, node, alias):
        if not node.is_lazy:
            return self.when
        name = alias.asname or alias.name.partition(".")[0]
        return "called" if name in self.used else "types"

    def _visit_as(self, when, nodes):
        before, self.when = self.when, when
        for node in nodes:
            self.visit(node)
        self.when = before


def list_evaluated_names(node):
    """Yield the names that the code reads, apart from annotations and type aliases."""
    if isinstance(node, ast.Name):
        yield node.id
    elif not isinstance(node, ast.TypeAlias):
        types = (getattr(node, "annotation", None), getattr(node, "returns", None))
        for child in ast.iter_child_nodes(node):
            if child not in types:
                yield from list_evaluated_names(child)


@functools.cache
def read_imports(name):
    tree = ast.parse(MODULES[name].read_text(encoding="utf-8"))
    visitor = Imports(set(list_evaluated_names(tree)))
    visitor.visit(tree)
    return visitor.found


def own(imports):
    """The imported lowsuper modules."""
    found = set()
    for text in imports:
        first, _, rest = text.partition(".")
        if first != "lowsuper":
            continue
        while rest and rest not in MODULES and rest not in EXTENSIONS:
            rest = rest.rpartition(".")[0]
        found.add(rest or "__init__")
    return found


def foreign(imports):
    return {text for text in imports if text.partition(".")[0] not in ("lowsuper", "__future__")}


def layer(name):
    return name.partition(".")[0]


@functools.cache
def reach(name, *kinds):
    return own({text for kind in kinds for text in read_imports(name)[kind]}) - EXTENSIONS
