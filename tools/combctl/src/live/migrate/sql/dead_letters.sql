-- A page of a queue's dead letters, by partition and offset.
SELECT jsonb_build_object('id', d.id, 'partition', p.name, 'offset', d."offset", 'group', d.consumer_group,
                          'transactionId', d.transaction_id, 'error', d.error, 'failedAt', d.failed_at,
                          'payload', d.payload)
FROM queen.log_dlq d JOIN queen.log_partitions p ON p.id = d.partition_id
WHERE p.queue_id = :'queue' AND (p.name, d."offset", d.id) > (:'partition', :offset, :'id')
ORDER BY p.name, d."offset", d.id
LIMIT :rows;
