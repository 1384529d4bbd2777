# Unlike Ceilometer's own meters for volumes, this one keeps the name of the event in its samples.
metric:
  - name: volume.event
    event_type: [volume.create.end, volume.delete.start]
    type: gauge
    unit: GB
    volume: $$.payload.size
    resource_id: $$.payload.volume_id
