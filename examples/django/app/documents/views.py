"""The handlers of requests."""

from django.http import JsonResponse

from .models import Document
from .tasks import app, count_words


def home(request):
    return JsonResponse({"site": "Documents"})


def documents(request):
    """Lists the documents, or stores a new document."""
    if request.method != "POST":
        stored = Document.objects.order_by("id")
        return JsonResponse([{"url": document.file.url, "words": document.words} for document in stored], safe=False)

    document = Document.objects.create(file=request.FILES["file"])
    with app.connection() as connection, connection.SimpleQueue("reviews") as queue:
        count_words.apply_async([document.id], connection=connection)
        queue.put({"url": document.file.url})
    return JsonResponse({"url": document.file.url}, status=201)


def reviews(request):
    """Counts the documents that wait for a review, or takes the oldest document from the queue."""
    with app.connection() as connection, connection.SimpleQueue("reviews") as queue:
        if request.method != "POST":
            return JsonResponse({"waiting": queue.qsize()})
        try:
            message = queue.get_nowait()
        except queue.Empty:
            return JsonResponse({"error": "no document waits for a review"}, status=404)
        message.ack()
        return JsonResponse(message.payload)
