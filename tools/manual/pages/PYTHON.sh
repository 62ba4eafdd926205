omit python 1 "it needs the Python library; tools/sdk/tests/test_python_blocking.py runs the same program"
