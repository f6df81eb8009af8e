name: Bug report
description: Something fails, hangs, or gives a wrong result.
body:
  - type: markdown
    attributes:
      value: Do not describe a vulnerability here, but see CONTRIBUTING.md. Remove tokens and private data from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the full error, with its traceback.
    validations:
      required: true
  - type: textarea
    id: program
    attributes:
      label: The smallest program that shows it
      render: python
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: >-
        The output of
        `python -c "import sys, platform, ray, concoord_ray as c; print(c.__version__, ray.__version__, sys.version, platform.platform())"`
      render: text
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Output of `concoord status`
      description: >-
        Run it while the problem lasts. In a script that starts Ray itself, use `print(concoord.status())`.
        If no ensemble starts, say so.
      render: text
    validations:
      required: true
  - type: textarea
    id: cluster
    attributes:
      label: The cluster
      description: A laptop, machines or Kubernetes? How many nodes? Which arguments does `concoord.init` get?
