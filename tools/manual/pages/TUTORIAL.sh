block start-the-daemon
block push-messages
block pop-and-acknowledge 1
block pop-and-acknowledge 2
block crash-the-daemon
block fail-a-message 1
block fail-a-message 2
block clean-up
