"""The Python client of pinfold: `pinfold.client` connects to an agent, and `pinfold.proto` contains the message types.

The implementation is in the package `agent`. Unlike that package, these modules can be imported by a program that has its own
module named `agent`.
"""
