start --data data
block push
block pop 1
block pop 2
expect '"success":true'
block ack
block transaction
block ack-and-pop
expect '"pop":null'
block reads-by-offset
block seeking-and-deleting-groups
block renaming-a-group
block deleting-a-queue
