"""The node's status page. status_page.py assembles it from its sections (pods.py, rejections.py, resizes.py,
topology_map.py), their common elements (parts.py, html_text.py) and style.py.
"""
