"""Prints results in kubectl's output formats. JSONPath and Go templates are evaluated by running kubectl."""

import json
import os
import re
import tempfile
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from pinfold.errors import BadInputError
from pinfold.model.text.safe_text import visible
from pinfold.support.display.table import Cell, table_lines
from pinfold.support.output import print_document, print_lines, print_result, terminal_width
from pinfold.tools.kubectl.client import KubectlError, run_kubectl
from pinfold.tools.kubectl.output_formats import COLUMNS_FORMAT, FORMATS, PLAIN_FORMATS, TEMPLATE_FORMATS
from pinfold.tools.kubectl.rules.output import API_VERSION, NONE, TABLE_LAYOUT, OutputItem

_NUMBER = re.compile(r"-?\d+", re.ASCII)


class OutputError(BadInputError):
    """An output format or a template is invalid."""

    hint = f"use one of the formats {FORMATS}; run with -o json to see the available fields"


@dataclass(frozen=True, slots=True)
class Printer:
    """Prints results according to a command's output flags. Raises OutputError if the flags are invalid."""

    output: str = ""
    no_headers: bool = False
    sort_by: str = ""

    def __post_init__(self) -> None:
        name, _, template = self.output.partition("=")
        if self.output not in PLAIN_FORMATS and not (name in (COLUMNS_FORMAT, *TEMPLATE_FORMATS) and template):
            raise OutputError(f"unknown output format {self.output!r}")
        if name == COLUMNS_FORMAT and not all(all(each.partition(":")) for each in template.split(",")):
            raise OutputError(f"{COLUMNS_FORMAT}: expected HEADER:JSONPATH[,HEADER:JSONPATH...], not {template!r}")

    @property
    def is_table(self) -> bool:
        return self.output in ("", "table", "wide") or self.output.startswith(COLUMNS_FORMAT)

    def print(self, results: Sequence[OutputItem], *, wide_columns: Collection[str] = (), single: bool = False) -> None:
        """Print the results to standard output.

        single: whether to print the only result without a List around it, as kubectl does for an object requested by name.
        """
        if self.sort_by:
            keys = [
                (0, int(key), "") if _NUMBER.fullmatch(key) else (1, 0, key)
                for (key,) in _evaluate_jsonpaths(results, [self.sort_by])
            ]
            results = [results[index] for index in sorted(range(len(results)), key=keys.__getitem__)]
        if self.is_table:
            print_lines(self._format_table(results, wide_columns) if results else ())
        elif self.output == "name":
            print_result("name", None, filter(None, dict.fromkeys(each.name for each in results)))
        else:
            self._print_object(results[0].encode() if single else _build_list_object(results))

    def _print_object(self, value: Mapping[str, Any]) -> None:
        if self.output == "json":
            print_document(json.dumps(value, indent=4))
        elif self.output == "yaml":
            print_result("yaml", value, ())
        else:
            print_document(_render_with_kubectl(value, self.output), end_line=False)

    def _format_table(self, results: Sequence[OutputItem], wide_columns: Collection[str]) -> Iterable[str]:
        """Return the lines of the table. Only the default table is fitted to the terminal."""
        if self.output.startswith(COLUMNS_FORMAT):
            columns = [each.partition(":") for each in self.output.partition("=")[2].split(",")]
            headers = [header for header, _, _ in columns]
            rows: Sequence[Sequence[str | Cell]] = [
                [cell or NONE for cell in row] for row in _evaluate_jsonpaths(results, [path for _, _, path in columns])
            ]
        else:
            headers = [name for name in results[0].cells if self.output == "wide" or name not in wide_columns]
            rows = [each.build_row(headers) for each in results]
        width = terminal_width() if self.output in ("", "table") else None
        layout = replace(TABLE_LAYOUT, header=None) if self.no_headers else TABLE_LAYOUT
        return table_lines(headers, rows, width=width, layout=layout)


def _build_list_object(results: Sequence[OutputItem]) -> Mapping[str, Any]:
    return {"apiVersion": "v1", "kind": "List", "items": [each.encode() for each in results]}


def _evaluate_jsonpaths(results: Sequence[OutputItem], paths: Sequence[str]) -> list[list[str]]:
    """Evaluate JSONPath expressions on each result. As in kubectl, an expression may omit its braces and leading dot."""
    cells = '{"\\t"}'.join("{." + path.removeprefix("{").removesuffix("}").removeprefix(".") + "}" for path in paths)
    text = _render_with_kubectl(_build_list_object(results), f'jsonpath={{range .items[*]}}{cells}{{"\\n"}}{{end}}')
    rows = [["" if cell in ("null", "<nil>") else cell for cell in line.split("\t")] for line in text.split("\n")[:-1]]
    if len(rows) != len(results) or any(len(row) != len(paths) for row in rows):
        raise OutputError(f"{', '.join(paths)}: expected one JSONPath expression for each column")
    return rows


def _render_with_kubectl(value: Mapping[str, Any], output_format: str) -> str:
    """Format a value with one of kubectl's template output formats.

    This uses `kubectl patch --local` on an empty object, because other kubectl commands would split a List into its items.
    """
    with tempfile.TemporaryDirectory() as directory:
        empty, patch = Path(directory, "empty.json"), Path(directory, "patch.json")
        empty.write_text(json.dumps({"apiVersion": API_VERSION, "kind": "Output"}), encoding="ascii")
        patch.write_text(json.dumps(_escape_control_characters(value)), encoding="ascii")
        arguments = [
            "patch",
            "--local",
            "--dry-run=none",  # a kuberc may have another default, which `--local` rejects
            f"--kubeconfig={os.devnull}",
            "--type=merge",
            f"--filename={empty}",
            f"--patch-file={patch}",
        ]
        try:
            return run_kubectl([*arguments, f"--output={output_format}"]).decode(errors="replace")
        except KubectlError as error:  # keep only the first line; the rest is a dump of the object
            raise OutputError(f"-o {output_format.partition('=')[0]}: {str(error).splitlines()[0][:300]}") from error


def _escape_control_characters(value: object) -> object:
    """Escape control characters in all strings, because a template would print them verbatim."""
    if isinstance(value, Mapping):
        return {visible(key): _escape_control_characters(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_escape_control_characters(each) for each in value]
    return visible(value) if isinstance(value, str) else value
