omit try-it 1 "it needs the Python library; tools/sdk/tests/test_python.py runs the same program"
