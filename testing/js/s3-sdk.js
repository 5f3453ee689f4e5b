// The JavaScript SDK's half of the step `sdks` of the suite `s3`. The environment has the endpoint and the key.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { Readable } from "node:stream";
import { S3, PutObjectCommand } from "@aws-sdk/client-s3";
import { Upload } from "@aws-sdk/lib-storage";
import { createPresignedPost } from "@aws-sdk/s3-presigned-post";
import { getSignedUrl } from "@aws-sdk/s3-request-presigner";

const client = new S3({ endpoint: process.env.AWS_ENDPOINT_URL, forcePathStyle: true, region: "EU", maxAttempts: 1 });
const [Bucket, Key, Body] = ["javascript", "é/\u{1F600} +&'(1).txt", randomBytes(11 << 20)];
const read = async (key) => Buffer.from(await (await client.getObject({ Bucket, Key: key })).Body.transformToByteArray());

await client.createBucket({ Bucket });
const headers = { ContentDisposition: 'attachment; filename="résumé.pdf"', Metadata: { name: "é" } };
await client.putObject({ Bucket, Key, Body: Readable.from([Body]), ContentLength: Body.length, ...headers });
await new Upload({ client, params: { Bucket, Key: "parts", Body, Tagging: "a=b" } }).done();
await client.copyObject({ Bucket, Key: "copy", CopySource: encodeURIComponent(`${Bucket}/${Key}`) });
const url = await getSignedUrl(client, new PutObjectCommand({ Bucket, Key: "signed", Metadata: { a: "b" } }));
assert.equal((await fetch(url, { method: "PUT", body: Body })).status, 200);
const post = await createPresignedPost(client, { Bucket, Key: "posted" });
const form = new FormData();
Object.entries(post.fields).forEach(([name, value]) => form.append(name, value));
form.append("file", new Blob([Body]));
assert.equal((await fetch(post.url, { method: "POST", body: form })).status, 204);

const keys = (await client.listObjectsV2({ Bucket })).Contents.map((it) => it.Key);
assert.deepEqual(keys, ["copy", "parts", "posted", "signed", Key]);
for (const key of keys) assert.ok(Body.equals(await read(key)), key);
const attributes = await client.getObjectAttributes({ Bucket, Key: "parts", ObjectAttributes: ["ObjectSize", "ObjectParts"] });
assert.deepEqual([attributes.ObjectSize, attributes.ObjectParts.TotalPartsCount], [Body.length, 3]);
await client.deleteObjects({ Bucket, Delete: { Objects: keys.map((key) => ({ Key: key })) } });
await client.deleteBucket({ Bucket });
