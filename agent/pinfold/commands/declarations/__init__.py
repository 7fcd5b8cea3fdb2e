"""The options and the help of each command of `pinfold`.

Help and completion import only these modules, so they import nothing slow. Each function passes its options to the function
`run_NAME` of the module that does the work, and imports that module only when it is called.
"""
