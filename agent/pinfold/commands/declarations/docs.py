"""The options and the help of `pinfold docs`."""

from typing import Any

import click

from pinfold.tools.manual import find_pages
lazy from pinfold.commands.docs.command import find_manual_directory, run_docs


def _complete_page_name(context: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    return [name for name in find_pages(find_manual_directory()) if name.startswith(prefix)]


@click.command()
@click.argument("page", required=False, shell_complete=_complete_page_name)
@click.option("--path", "path_only", is_flag=True, help="Print the path of the page, or of the manual's directory.")
def command(**options: Any) -> int:
    """Print a page of the manual, or list all pages if PAGE is omitted.

    On a terminal, a page is formatted and shown through $PAGER; a pipe gets its Markdown. JSON Schemas and other data files
    are selected by their file name. The exit status is 2 if the page does not exist.

    \b
    Examples:
      pinfold docs
      pinfold docs troubleshooting
      pinfold docs config.schema.json > config.schema.json
      pinfold docs --path
    """
    return run_docs(**options)
