"""`converge dashboard`: a live view of a store in the browser.

`_pages` renders `_templates` from the store, `_server` streams the result, and `dashboard.js` patches it into the page.
Buttons and forms call the API, whose routes are the table in `_operations`. `_access` says who may call which.
`_operations` has the table from which `_api` takes its routes, and `_openapi` its document.
"""
