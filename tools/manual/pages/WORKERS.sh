omit install 1 "it installs packages"
start --data data
block ordered-webhooks
