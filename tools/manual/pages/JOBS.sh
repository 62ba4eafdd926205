omit set-up 1 "it installs packages"
block set-up 2
block set-up 3
elsewhere="tools/sdk/tests/test_tutorial.py runs it with the Python library"
for section in write-the-jobs run-and-retry delay-and-cancel run-on-a-schedule clean-up; do omit "$section" 1 "$elsewhere"; done
