"""Values as people and spreadsheets write them, rewritten in the form that a parameter takes. No I/O."""
