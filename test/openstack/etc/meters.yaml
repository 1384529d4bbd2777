sources:
  - {name: all, meters: ["*"], sinks: [file]}
sinks:
  - {name: file, publishers: ["file://$work/samples.json?json"]}
