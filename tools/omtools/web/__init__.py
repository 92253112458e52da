"""The pool's page for Cockpit (docs/web.md).

``page/`` holds the page: JavaScript modules and CSS, served as they are; start with ``page/main.js``.  Cockpit runs
``python -m omtools.web`` for it as the user who has logged in, so omdiscd authorizes each request as it does for any command.
:mod:`.feed` polls omdiscd, :mod:`.updates` turns the answers into what the page displays, and :mod:`.install` puts the page where Cockpit
finds it.
"""
