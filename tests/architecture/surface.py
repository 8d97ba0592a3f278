"""The SDK's modules, and which of them the manual declares public."""

import ast
import re
from pathlib import Path

from tests.architecture.rules import module_at

ROOT = Path(__file__).parents[2]
SOURCES = ROOT / "client/src"
MODULES = {
    ".".join(path.relative_to(SOURCES).with_suffix("").parts).removesuffix(".__init__"): path
    for path in SOURCES.rglob("*.py")
}
_PAGE = (ROOT / "docs/reference/modules.md").read_text(encoding="utf-8")
PUBLIC = {
    module: re.findall(r"`(\w+)`", names) for module, names in re.findall(r"(?m)^\| `([\w.]+)` \|(.*)", _PAGE)
}


def parsed(module):
    return module_at(MODULES[module]).tree


def exported_by(module):
    """Its `__all__`, or else what it defines or imports `as` itself. Some cannot be imported here."""
    body = parsed(module).body
    for node in body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return sorted(ast.literal_eval(node.value))
    own = {node.name for node in body if not getattr(node, "name", "_").startswith("_")}
    imports = (each for node in body if isinstance(node, ast.ImportFrom) for each in node.names)
    return sorted(own | {each.name for each in imports if each.asname == each.name})
