"""The names of the output formats of `kubectl pinfold`."""

PLAIN_FORMATS = ("", "table", "wide", "json", "yaml", "name")
TEMPLATE_FORMATS = ("jsonpath", "jsonpath-as-json", "jsonpath-file", "go-template", "go-template-file")
COLUMNS_FORMAT = "custom-columns"
FORMATS = ", ".join([*PLAIN_FORMATS[1:], *(f"{name}=..." for name in (COLUMNS_FORMAT, *TEMPLATE_FORMATS))])
