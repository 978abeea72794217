a: &a [x, x]
b: &b [*a, *a]
c: [*b, *b]
d: !!binary aGk=
e: |-
  lines

  of text
f: >+
  folded
