"""One mistake at a time in each input of the guides and examples: it changes nothing, or is named with its remedy.

`inputs.py` extracts the inputs, `changes.py` makes the mistakes, and `verdicts.py` judges a sample of them. Each test module
runs one kind of input, and lists its exceptions.
"""
