"""The JSON Schema of the configuration file, with the descriptions from the docstrings of `pinfold.config.schema`."""

import ast
import inspect
from itertools import pairwise
from typing import Any

from pinfold.config import schema as models
from pinfold.policies.topologymanager.options import TopologyScope
from release.reference.markdown import one_line

type Schema = dict[str, Any]

DIALECT = "https://json-schema.org/draft/2020-12/schema"


def config_schema() -> Schema:
    """Return the schema. Raises ValueError if a key has no description."""
    root = models.Config.model_json_schema()
    sections: dict[str, Schema] = root["$defs"]
    docstrings = _field_docstrings()
    for name, section in {**sections, "Config": root}.items():
        del section["title"]
        section["description"] = one_line(section["description"])
        model = getattr(models, name)
        for key, field in section["properties"].items():
            field.pop("title", None)
            owners = (each.__name__ for each in model.__mro__)
            text = next((docstrings[owner, key] for owner in owners if (owner, key) in docstrings), "")
            if not text and not section_name(field):
                raise ValueError(f"{name}.{key} has no docstring in agent/pinfold/config/schema.py")
            field["description"] = one_line(text or sections[section_name(field)]["description"])
            if section_name(field) and field.get("default"):
                field["default"] = {}  # the section's keys have their own defaults
    _add_validator_rules(root)
    return {"$schema": DIALECT, "title": "pinfold configuration", **root}


def section_name(field: Schema) -> str:
    """Return the name of the definition that a field refers to, or "" if the field is not a section."""
    references = (each["$ref"] for each in field.get("anyOf", [field]) if "$ref" in each)
    return str(next(references, "")).rpartition("/")[2]


def _field_docstrings() -> dict[tuple[str, str], str]:
    """Return the docstring below each field, by class name and field name."""
    classes = [node for node in ast.parse(inspect.getsource(models)).body if isinstance(node, ast.ClassDef)]
    return {
        (section.name, ast.unparse(field.target)): str(following.value.value)
        for section in classes
        for field, following in pairwise(section.body)
        if isinstance(field, ast.AnnAssign)
        if isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
    }


def _add_validator_rules(root: Schema) -> None:
    """Add the rules for single keys that the models check in validators, which pydantic cannot translate."""
    choices = {**models.POLICIES, "topologyManagerScope": [str(scope) for scope in TopologyScope]}
    for key, values in choices.items():
        root["properties"][key]["enum"] = [*values, ""]  # an empty string selects the default
    sections = root["$defs"]
    sections["EnforcementSection"]["properties"]["hostIsolation"]["anyOf"].append({"type": "boolean"})
    sections["PodResourcesSection"]["properties"]["clients"]["additionalProperties"] = False
    for section in sections.values():
        for key in section["properties"].keys() & {"mode", "socketMode"}:
            section["properties"][key]["pattern"] = f"^{models.SOCKET_MODE_PATTERN}$"
