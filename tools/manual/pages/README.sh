for section in run-it test-it; do omit "$section" 1 ".ci/run runs it"; done
start
for _ in first second; do block send-a-message; done
