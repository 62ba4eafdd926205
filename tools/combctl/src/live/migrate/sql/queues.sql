-- The tenant's queues, with their options under the names of the configure route.
SELECT jsonb_build_object('id', id, 'name', name, 'options', jsonb_strip_nulls(jsonb_build_object(
    'namespace', coalesce(namespace, ''), 'task', coalesce(task, ''), 'priority', priority,
    'leaseTime', lease_time, 'retryLimit', retry_limit, 'retryDelay', retry_delay, 'ttl', ttl,
    'deadLetterQueue', dead_letter_queue, 'dlqAfterMaxRetries', dlq_after_max_retries,
    'delayedProcessing', delayed_processing, 'windowBuffer', window_buffer,
    'retentionEnabled', retention_enabled, 'retentionSeconds', retention_seconds,
    'completedRetentionSeconds', completed_retention_seconds, 'maxWaitTimeSeconds', max_wait_time_seconds,
    'maxSize', max_queue_size, 'minPopWaitTime', min_pop_wait_time, 'dedupWindowSeconds', dedup_window_seconds,
    -- Omitted if false, so that a migration never turns encryption off.
    'encryptionEnabled', nullif(encryption_enabled, false))))
FROM queen.queues
WHERE tenant_id = :'tenant'
ORDER BY name;
