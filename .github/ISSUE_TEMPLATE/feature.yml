name: Feature request
description: You want to do something that Posthouse does not support.
labels: [enhancement]
body:
  - type: textarea
    id: goal
    attributes:
      label: What do you want to do?
      description: Describe the task, and how you work around it today.
    validations: {required: true}
  - type: textarea
    id: proposal
    attributes:
      label: How could it work?
      description: If another broker or a specification has a solution, link to it.
