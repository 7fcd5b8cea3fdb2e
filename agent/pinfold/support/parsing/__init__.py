"""Parses any input. Start in documents.py for YAML and JSON files, and in fields.py for typed access to the result.

Two rules hold for every `formats` package:

* Input is untrusted. A decoder limits its size, and raises an error that names the field.
* JSON keys and stored formats are stable. Add fields; do not rename or remove them.

`Field` puts the path of the field into the error:

>>> from pinfold.support.parsing.fields import Field
>>> pod = Field({"spec": {"containers": [{"name": "main"}]}})
>>> [each["name"].text() for each in pod["spec"]["containers"].elements()]
['main']
>>> pod["spec"]["nodeName"]
Traceback (most recent call last):
pinfold.support.parsing.fields.FieldError: spec.nodeName: is missing
"""
