start --config blocks/change-them-for-every-new-queue.1.toml
for number in 1 2 3; do block five-defaults-that-surprise $number; done
combctl queues show orders --json | jq -e '.options | .autoPartitions == "each" and .retryLimit == 10'

# The defaults apply to a queue that a push creates, and a new group receives its backlog.
combctl push mail 1
combctl queues show mail --json | jq -e '.options | .maxDeliveries == 20 and .retryLimit == 10 and .completedRetentionSeconds == 7 * 86400'
curl -fsS "$COMB_URL/api/v1/pop/queue/mail?consumerGroup=late" | jq -e '.messages[0].data == 1'
