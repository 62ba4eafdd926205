start --data data
block delayed-pushes
block replace-a-timer
expect '"rows":.*session-9'
